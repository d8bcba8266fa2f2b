"""HALP for linear models: the optimum is scikit-learn's, and the kernels equal their twin."""

import numpy as np
import pytest
import torch
from sklearn import datasets
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.multiclass import OneVsRestClassifier
from sklearn.preprocessing import scale
from sklearn.utils.estimator_checks import check_estimator

from thinwire.linear import HALPClassifier, HALPRegressor
from thinwire.native import library, linear, linear_kernels

EXACT = {"tol": 1e-11, "max_iter": 3000, "random_state": 0}
pytestmark = [
    pytest.mark.skipif(bool(library.why_missing()), reason="the torch twin takes minutes"),
    pytest.mark.filterwarnings("error::sklearn.exceptions.ConvergenceWarning"),
]


def samples(kind, count=600, width=13):
    draw = np.random.default_rng(0)
    x = draw.normal(size=(count, width))
    y = x @ draw.normal(size=width) + 2 * draw.normal(size=count) + 1
    if kind == "int8":
        return (30 * x).round().clip(-128, 127).astype(np.int8), y
    if kind == "unlike":  # years, millimetres, a constant and an outlier
        x[:, 0] += 2000
        x[:, 1:4] *= [1e6, 1e-6, 0]
        x[0, 4] = 300
    return (x.astype(np.float32) if kind == "float32" else x), y


@pytest.mark.parametrize("kind", ["int8", "float32", "float64", "unlike"])
@pytest.mark.parametrize("alpha", [0.01, 1e4])
def test_the_regressor_finds_the_optimum_of_ridge(kind, alpha):
    x, y = samples(kind)
    ours, theirs = HALPRegressor(alpha, **EXACT).fit(x, y), Ridge(alpha, solver="svd")
    theirs.fit(x.astype(np.float64), y)
    np.testing.assert_allclose(ours.predict(x), theirs.predict(x.astype(np.float64)), atol=1e-6)
    np.testing.assert_allclose(ours.coef_, theirs.coef_, atol=1e-6)


@pytest.mark.parametrize("shape", [(50_000, 1), (30, 200)])
def test_tall_and_wide_data_without_an_intercept(shape):
    x, y = samples("float64", *shape)
    ours = HALPRegressor(10, fit_intercept=False, **EXACT).fit(x, y)
    np.testing.assert_allclose(
        ours.coef_, Ridge(10, fit_intercept=False).fit(x, y).coef_, atol=1e-7
    )
    assert ours.intercept_ == 0


@pytest.mark.parametrize("kind", ["int8", "float64"])
def test_the_classifier_finds_the_optimum_of_logistic_regression(kind):
    x, y = samples(kind)
    labels = np.where(y > 0, "yes", "no")
    ours = HALPClassifier(0.5, **EXACT).fit(x, labels)
    theirs = LogisticRegression(C=0.5, solver="newton-cholesky", tol=1e-12).fit(x, labels)
    np.testing.assert_allclose(ours.predict_proba(x), theirs.predict_proba(x), atol=1e-7)


def test_several_classes_are_fitted_against_the_rest():
    x, y = datasets.load_wine(return_X_y=True)
    ours = HALPClassifier(**EXACT).fit(scale(x), y)
    theirs = OneVsRestClassifier(LogisticRegression(solver="newton-cholesky", tol=1e-12))
    expected = theirs.fit(scale(x), y).predict_proba(scale(x))
    np.testing.assert_allclose(ours.predict_proba(scale(x)), expected, atol=1e-7)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize("estimator", [HALPRegressor, HALPClassifier])
def test_the_checks_of_scikit_learn_pass(estimator):
    check_estimator(estimator(max_iter=20), on_skip=None)


def test_timestamps_in_nanoseconds_are_a_feature():
    x, y = samples("float64")
    since = 1024.0 * np.arange(len(x))
    ours = HALPRegressor(**EXACT).fit(np.c_[x, 2.0**60 + since], y)
    np.testing.assert_allclose(ours.coef_, Ridge().fit(np.c_[x, since], y).coef_, atol=1e-6)


def test_too_few_periods_are_reported():
    with pytest.warns(ConvergenceWarning, match="did not reach tol=1e-06 in 2 periods"):
        HALPRegressor(max_iter=2).fit(*samples("float64"))


@pytest.mark.parametrize("setting", [{"alpha": -1}, {"step_size": 2}, {"tol": "small"}])
def test_a_wrong_setting_is_named(setting):
    with pytest.raises(ValueError, match=f"{next(iter(setting))}=.* is not a number"):
        HALPRegressor(**setting).fit(*samples("float64"))


@pytest.mark.parametrize("level", library.levels())
@pytest.mark.parametrize("width", [1, 37, 2100])
@pytest.mark.parametrize("is_extreme", [False, True])
def test_the_kernels_equal_their_twin(level, width, is_extreme):
    draw = torch.Generator().manual_seed(width)
    x = torch.randint(-128, -127 if is_extreme else 128, (302, width), generator=draw).char()
    offset = torch.randint(16382 if is_extreme else -16383, 16384, (width,), generator=draw).short()
    weights = torch.randint(32766 if is_extreme else -32767, 32768, (302,), generator=draw).short()
    drift = torch.randn(width, generator=draw) * (1e4 if is_extreme else 3)
    rows, rate = torch.randint(300, (150,), generator=draw), 1e-4 / width
    calls = [("products", offset), ("products", None), ("weighted_sum", weights)]
    for margins in (None, torch.randn(300, generator=draw).double()):
        decay = torch.rand(width, generator=draw) / 100
        calls.append(("steps", linear.Period(rows, margins, drift, decay, 1e-5, rate, 0.01, 5.0)))
    with library.forced(level):
        for name, argument in calls:
            ours, twin = (getattr(module, name)(x, argument) for module in (linear_kernels, linear))
            torch.testing.assert_close(ours, twin, rtol=0, atol=0)
