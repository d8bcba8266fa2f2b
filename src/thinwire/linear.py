"""Linear models that HALP trains in integer arithmetic, as estimators for scikit-learn."""

from thinwire.optim.linear import HALPClassifier, HALPRegressor

__all__ = ["HALPClassifier", "HALPRegressor"]
