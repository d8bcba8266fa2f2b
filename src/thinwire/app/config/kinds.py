"""The kinds of models that a run can train, and the task of each."""

LANGUAGE, VISION = "language", "vision"  # tasks, each with its kinds of models
CAUSAL, CLASSIFIER = "causal", "classifier"  # those of pretrained models on texts
TOKEN_CLASSIFIER = "token classifier"
SEQ2SEQ = "seq2seq"
TEXTS = (CAUSAL, CLASSIFIER, TOKEN_CLASSIFIER, SEQ2SEQ)
IMAGE_CLASSIFIER = "image classifier"
PRETRAINED = (*TEXTS, IMAGE_CLASSIFIER)
KINDS = {
    "gpt": LANGUAGE,
    "causal-lm": CAUSAL,
    "classifier": CLASSIFIER,
    "token-classifier": TOKEN_CLASSIFIER,
    "seq2seq": SEQ2SEQ,
    "image-classifier": IMAGE_CLASSIFIER,
    "resnet8": VISION,
    "resnet10": VISION,
    "resnet20": VISION,
    "resnet18": VISION,
}
