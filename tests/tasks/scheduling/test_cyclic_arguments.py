"""A node frees the copies of a model that refers to itself."""

from __future__ import annotations

import numpy as np
import pytest

import dsm_native as dsm
from dsm_native._native.weak_set import WeakSet

COPIES = WeakSet()  # on the node


class Model:
    def __init__(self, arrays, elements):
        self.weights = [np.full(elements, float(number)) for number in range(arrays)]
        self.forward = self.count_copies

    def count_copies(self, _):
        COPIES.add(self)
        return len(COPIES)


@pytest.mark.parametrize(
    ("arrays", "elements"), [(1, 1 << 21), (16, 1 << 17)], ids=["mapped", "copied"]
)
def test_copies_of_a_cyclic_model_stay_few(arrays, elements):
    model, counts = Model(arrays, elements), []
    with dsm.Cluster(nodes=1) as cluster:
        for _ in range(20):
            for weights in model.weights:
                weights += 1
            counts += cluster.map(model.count_copies, [0])
        assert max(counts) <= 8
