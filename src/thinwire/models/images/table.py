"""Gives each token of each image an id of its own, and says what these ids mean to a model.

A chat with images is then a list of ids like any other. Two images never have an id in common, so
no chat can get the image of another one through a shared prefix.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections.abc import Sequence

import torch
from torch import Tensor

FIRST_ID = 1 << 24  # No vocabulary is as large.
_MAX_TOKENS = 2**31 - FIRST_ID  # Ids are stored in 32 bits.


@dataclasses.dataclass(frozen=True)
class ImageInterface:
    """How a model hands images from its vision tower to its language model.

    Attributes:
        placeholder: The token of the vocabulary whose embedding an image's token replaces.
        open_kinds: The types of layers in which an image's token sees later ones.
        flags: The arguments of the language model that say which tokens are of images.
        first_blocks: The blocks that the first stage needs, since rows are added between them.
        row_values: The values that the tower gives for each token.
        weights: The names of the tensors that encode an image, and ``parameters`` their size.
    """

    placeholder: int
    open_kinds: Sequence[str] = ()
    flags: Sequence[str] = ()
    first_blocks: int = 1
    row_values: int = 0
    weights: Sequence[str] = ()
    parameters: int = 0


@dataclasses.dataclass(frozen=True)
class ImageLayout:
    """The tokens of an image, which depend on its size alone.

    Attributes:
        text: The text that the processor writes for it, with a placeholder for each token.
        steps: For each axis of positions and each token, the next token's position less its own.
        ahead: For each token, the number of later ones that it sees.
        operations: About the floating-point operations that encode it.
        activations: About the most values that the tower holds meanwhile.
    """

    text: str
    steps: Sequence[Sequence[int]]
    ahead: Sequence[int]
    operations: int
    activations: int

    def __len__(self) -> int:
        return len(self.ahead)


@dataclasses.dataclass(frozen=True)
class ImageTable:
    """All that the later stages know of some images, whose ids follow each other from ``FIRST_ID``.

    ``layout_numbers`` has the index into ``layouts`` for each image. All ids are on the host.
    """

    interface: ImageInterface
    layouts: Sequence[ImageLayout]
    layout_numbers: Sequence[int]

    def __post_init__(self) -> None:
        # A table may have come from another machine.
        has_same_axes = len({len(layout.steps) for layout in self.layouts}) == 1
        are_whole = all({*map(len, x.steps)} == {len(x)} != {0} for x in self.layouts)
        are_known = all(0 <= number < len(self.layouts) for number in self.layout_numbers)
        if not (has_same_axes and are_whole and are_known):
            raise ValueError("the layouts of the images are invalid")
        if self.num_tokens > _MAX_TOKENS:
            raise ValueError(f"the images have more than {_MAX_TOKENS:,} tokens")

    def __len__(self) -> int:
        return len(self.layout_numbers)

    def get_layout(self, image: int) -> ImageLayout:
        """Return the layout of the image with this number."""
        return self.layouts[self.layout_numbers[image]]

    @functools.cached_property
    def starts(self) -> Tensor:
        """The first id of each image, and the id behind the last one."""
        sizes = (len(self.layouts[number]) for number in self.layout_numbers)
        return torch.tensor([*itertools.accumulate(sizes, initial=FIRST_ID)])

    @property
    def num_tokens(self) -> int:
        """The tokens of all images."""
        return int(self.starts[-1]) - FIRST_ID

    def to_plain(self, ids: Tensor) -> Tensor:
        """Return ids as the tokenizer, the embedding and the codecs know them."""
        return ids.masked_fill(ids >= FIRST_ID, self.interface.placeholder)

    def locate(self, ids: Tensor) -> tuple[Tensor, Tensor]:
        """Return the image of each of these ids of images, and its index in that image."""
        images = torch.searchsorted(self.starts, ids.long(), right=True) - 1
        return images, ids - self.starts[images]

    def look_up(self, ids: Tensor) -> tuple[Tensor, Tensor]:
        """Return ``ImageLayout.steps`` [axes, *ids.shape] and ``ahead`` for any ``ids``."""
        columns, firsts = self._columns
        is_image = ids >= FIRST_ID
        images, offsets = self.locate(ids[is_image])
        indices = torch.zeros_like(ids).masked_scatter(is_image, firsts[images] + offsets)
        entries = columns[:, indices]
        return entries[:-1], entries[-1]

    @functools.cached_property
    def _columns(self) -> tuple[Tensor, Tensor]:
        """A column for a word and for each token of each layout, and the first of each image."""
        word = torch.tensor([*([1] for _ in self.layouts[0].steps), [0]])
        columns = [torch.tensor([*layout.steps, layout.ahead]) for layout in self.layouts]
        firsts = torch.tensor([*itertools.accumulate(map(len, self.layouts), initial=1)])
        return torch.cat([word, *columns], dim=1), firsts[list(self.layout_numbers)]

    def find_cut(self, ids: Tensor) -> int:
        """Return how many of a truncated text's ``ids`` can stay, so that no image is cut."""
        places = (ids >= FIRST_ID).nonzero().flatten()
        if not len(places):
            return len(ids)
        image, offset = map(int, self.locate(ids[places[-1:]]))
        return len(ids) if offset + 1 == len(self.get_layout(image)) else int(places[-1 - offset])
