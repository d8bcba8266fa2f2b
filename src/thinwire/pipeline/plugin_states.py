"""Save and restore the states of a rank's schemes that come from plugins.

The built-in schemes keep theirs in references and predictions, which have files of their own.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from safetensors import SafetensorError
from safetensors.torch import load_file, save_file

from thinwire.counters import link_name
from thinwire.pipeline.link import EdgeEnd, LinkReceiver, LinkSender
from thinwire.pipeline.references import get_place, name_rows
from thinwire.pipeline.state import name_link_file


class _PluginEnd(NamedTuple):
    edge: EdgeEnd
    link: LinkSender | LinkReceiver
    tensor: int
    where: dict[str, Any]  # as JSON values

    @property
    def name(self) -> str:
        return link_name(self.where["edge"], self.where["direction"])


def _iter_ends(edges: Sequence[EdgeEnd]) -> Iterator[_PluginEnd]:
    for edge in edges:
        for link in edge.links:
            for index, state in link.states.items():
                if state.store is None and state.learned is None:
                    yield _PluginEnd(edge, link, index, get_place(link, index))


def save_plugin_states(edges: Sequence[EdgeEnd], folder: Path) -> list[dict[str, Any]]:
    """Write the states that are not empty to ``folder``, and describe them as JSON values."""
    written = []
    for end in _iter_ends(edges):
        tensors = end.link.states[end.tensor].state_dict()
        if tensors:
            # safetensors refuses tensors that share their memory.
            copies = {name: x.cpu().clone().contiguous() for name, x in tensors.items()}
            save_file(copies, folder / name_link_file(end.where))
            written.append({**end.where, "scheme": str(end.link.scheme)})
    return written


def load_plugin_states(
    edges: Sequence[EdgeEnd], folder: Path, written: Sequence[Mapping[str, Any]]
) -> dict[str, str]:
    """Restore what ``save_plugin_states`` wrote, and return by link why that has failed."""
    specs = {name_rows(entry): entry["scheme"] for entry in written}
    reasons = {}
    for end in _iter_ends(edges):
        spec = specs.get(name_rows(end.where))
        if spec == str(end.link.scheme):
            try:
                tensors = load_file(folder / name_link_file(end.where), str(end.link.device))
                end.link.states[end.tensor].load_state_dict(tensors)
            except (KeyError, OSError, RuntimeError, SafetensorError, ValueError) as error:
                reasons[end.name] = str(error)
        elif spec is not None:
            reasons[end.name] = f"saved for {spec}, not {end.link.scheme}"
    return reasons


def reset_plugin_states(edges: Sequence[EdgeEnd], names: Collection[str]) -> None:
    """Let the links with these names begin without a state, as their other ends do."""
    for end in _iter_ends(edges):
        if end.name in names:
            end.link.states[end.tensor] = end.link.make_state(end.link.get_scheme(end.tensor))
            end.edge.share_states()
