"""AQ-SGD, and the schemes that build on it. Read ``algorithm.py`` first: it is the paper's.

``sender.py`` and ``receiver.py`` apply it to a micro-batch. ``weighted.py`` is the default of
``thinwire finetune``. Prediction, its harm, outliers and prepared messages each have their file.
"""

from __future__ import annotations

from thinwire.schemes.aq_sgd.config import AQSGDConfig as AQSGDConfig
from thinwire.schemes.aq_sgd.scheme import AQSGDScheme as AQSGDScheme
