"""``HALPRegressor`` and ``HALPClassifier``: the solver behind scikit-learn's interface."""

from __future__ import annotations

import math
import numbers
import warnings
from collections.abc import Iterable
from typing import Any, Self

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from scipy.special import log_expit, softmax
from sklearn.base import BaseEstimator, ClassifierMixin, RegressorMixin
from sklearn.exceptions import ConvergenceWarning
from sklearn.utils import check_random_state
from sklearn.utils.multiclass import check_classification_targets
from sklearn.utils.validation import check_is_fitted, validate_data

from thinwire.native.linear import chunk_rows
from thinwire.optim.linear.solver import Features, Solver

Array = NDArray[Any]
_DTYPES = [np.float64, np.float32, np.int8]  # others become the first


class _Linear(BaseEstimator):  # type: ignore[misc]
    """The settings and the steps that both estimators share."""

    fit_intercept: bool
    tol: float
    max_iter: int
    step_size: float
    period: float
    random_state: Any

    def _check(self, name: str, least: float, most: float = math.inf, closed: bool = False) -> None:
        value = getattr(self, name)
        if not isinstance(value, numbers.Real) or not (
            least < float(value) <= most or (closed and value == least)
        ):
            bounds = f"{'at least' if closed else 'above'} {least:g}"
            bounds += f" and at most {most:g}" if most < math.inf else ""
            raise ValueError(f"{name}={value!r} is not a number {bounds}")

    def _solve(self, x: Array, targets: Iterable[Array], penalty: float, logistic: bool) -> None:
        """Fit a model to each of ``targets``, and set the fitted attributes with a row for each."""
        self._check("tol", 0, closed=True)
        self._check("max_iter", 1, 1e9, closed=True)
        self._check("step_size", 0, 1)
        self._check("period", 0, 100)
        if not isinstance(self.fit_intercept, bool | np.bool_):
            raise ValueError(f"fit_intercept={self.fit_intercept!r} is neither True nor False")
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "The given NumPy array is not writable")  # only read
            samples = torch.from_numpy(np.ascontiguousarray(x))
        features = Features(samples, penalty / len(x), bool(self.fit_intercept))
        seed = int(check_random_state(self.random_state).randint(2**31))
        solvers = (
            Solver(features, torch.tensor(y), logistic, self.step_size, self.period, seed)
            for y in (np.array(y, np.float64) for y in targets)
        )
        found = [solver.solve(self.tol, int(self.max_iter)) for solver in solvers]
        if not all(solution.converged for solution in found):
            warnings.warn(
                f"HALP did not reach tol={self.tol:g} in {self.max_iter} periods; raise max_iter "
                "or tol, standardize the features, or strengthen the penalty",
                ConvergenceWarning,
                stacklevel=3,
            )
        self.coef_: Any = np.stack([solution.coefficients.numpy() for solution in found])
        self.intercept_: Any = np.array([solution.intercept for solution in found])
        self.n_iter_ = max(1, *(solution.periods for solution in found))

    def _margins(self, x: ArrayLike) -> Array:
        check_is_fitted(self)
        valid = validate_data(self, x, dtype=_DTYPES, reset=False)
        rows = chunk_rows(valid.shape[1])  # since int8 is widened to float64
        products = [valid[at : at + rows] @ self.coef_.T for at in range(0, len(valid), rows)]
        margins: Array = np.concatenate(products) + self.intercept_
        return margins


class HALPRegressor(RegressorMixin, _Linear):  # type: ignore[misc]
    """Ridge regression, trained by HALP on 8-bit features. The optimum is that of ``Ridge``.

    Features in int8 are used without a copy, and are the fastest. Others are rounded to 8 bits for
    the steps, and are read again every fourth period to correct the gradient.

    Args:
        alpha: The weight of the squared norm of the coefficients, beside the sum of squared errors.
        fit_intercept: Whether to fit an intercept, which has no penalty.
        tol: Training stops when the gradient's norm has fallen to this share of the first one.
        max_iter: The largest number of periods.
        step_size: The learning rate, as a share of the inverse of the largest curvature of a
            sample's loss. Smaller values suit data with very many samples for each feature.
        period: The number of steps between two full gradients, in epochs.
        random_state: The seed of the order of the samples.

    Attributes:
        coef_: The coefficients, ``[features]``.
        intercept_: The intercept.
        n_iter_: The number of periods that training took.

    Example::

        model = HALPRegressor(alpha=1.0).fit(X, y)
        print(model.coef_, model.score(X, y))
    """

    def __init__(
        self,
        alpha: float = 1.0,
        *,
        fit_intercept: bool = True,
        tol: float = 1e-6,
        max_iter: int = 1000,
        step_size: float = 0.3,
        period: float = 1.0,
        random_state: Any = None,
    ) -> None:
        self.alpha, self.fit_intercept, self.tol, self.max_iter = (
            alpha,
            fit_intercept,
            tol,
            max_iter,
        )
        self.step_size, self.period, self.random_state = step_size, period, random_state

    def fit(self, X: ArrayLike, y: ArrayLike) -> Self:
        """Fit the samples ``X``, ``[samples, features]``, to the numbers ``y``; returns itself."""
        self._check("alpha", 0, 1e100, closed=True)
        x, targets = validate_data(self, X, y, dtype=_DTYPES, y_numeric=True)
        self._solve(x, [targets], self.alpha, logistic=False)
        self.coef_, self.intercept_ = self.coef_[0], float(self.intercept_[0])
        return self

    def predict(self, X: ArrayLike) -> Array:
        """Return the predicted number for each sample."""
        return self._margins(X)


class HALPClassifier(ClassifierMixin, _Linear):  # type: ignore[misc]
    """Logistic regression, trained by HALP on 8-bit features.

    With two classes the optimum is that of ``LogisticRegression``. With more, each class is fitted
    against the rest. The other arguments are those of ``HALPRegressor``, with a looser ``tol`` and
    a larger ``step_size``.

    Args:
        C: The inverse of the strength of the L2 penalty.

    Attributes:
        classes_: The class labels.
        coef_: The coefficients, ``[classes, features]``, or ``[1, features]`` for two classes.
        intercept_: The intercept of each row of ``coef_``.
        n_iter_: The number of periods that the slowest class took.

    Example::

        model = HALPClassifier(C=1.0).fit(X, labels)
        print(model.predict_proba(X[:3]))
    """

    def __init__(
        self,
        C: float = 1.0,
        *,
        fit_intercept: bool = True,
        tol: float = 1e-4,
        max_iter: int = 1000,
        step_size: float = 0.6,
        period: float = 1.0,
        random_state: Any = None,
    ) -> None:
        self.C, self.fit_intercept, self.tol, self.max_iter = C, fit_intercept, tol, max_iter
        self.step_size, self.period, self.random_state = step_size, period, random_state

    def fit(self, X: ArrayLike, y: ArrayLike) -> Self:
        """Fit the samples ``X``, ``[samples, features]``, to the labels ``y``; returns itself."""
        self._check("C", 0)
        x, labels = validate_data(self, X, y, dtype=_DTYPES)
        check_classification_targets(labels)
        classes = np.unique(labels)
        if len(classes) < 2:
            raise ValueError(f"y has only one class, {classes[0]}; at least two are needed")
        fitted = classes[1:] if len(classes) == 2 else classes
        self._solve(x, (labels == one for one in fitted), 1 / self.C, logistic=True)
        self.classes_ = classes
        return self

    def decision_function(self, X: ArrayLike) -> Array:
        """Return the log-odds, ``[samples, classes]``, or the second class's if there are two."""
        margins = self._margins(X)
        return margins[:, 0] if len(self.classes_) == 2 else margins

    def predict_proba(self, X: ArrayLike) -> Array:
        """Return the probability of each class, ``[samples, classes]``."""
        probabilities: Array = softmax(log_expit(self._score_classes(X)), axis=1)
        return probabilities

    def predict(self, X: ArrayLike) -> Array:
        """Return the most probable label of each sample."""
        best = self._score_classes(X).argmax(1)
        labels: Array = self.classes_[best]
        return labels

    def _score_classes(self, x: ArrayLike) -> Array:
        margins = self._margins(x)
        return np.hstack([-margins, margins]) if len(self.classes_) == 2 else margins
