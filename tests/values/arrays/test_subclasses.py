"""A subclass of `ndarray` is pickled by its own methods, wherever it is sent or stored."""

from __future__ import annotations

import operator
import pickle

import array_subclasses as kinds
import numpy as np
import pytest
from cluster_pools import cluster_pool

import dsm_native as dsm
from dsm_native import mp

KINDS = [kinds.Column, kinds.Summed, kinds.Constructed]


@pytest.fixture(scope="module", params=[cluster_pool, mp.Pool])
def pool(request):
    with request.param(1) as opened:
        yield opened


@pytest.fixture(params=["freeze", "attributes", "file"])
def freeze(request, tmp_path):
    def through_file(value):
        dsm.save_frozen(tmp_path / "value", value)
        return dsm.open_frozen(tmp_path / "value", allow_pickle=True)

    if request.param == "file":
        return through_file
    return lambda value: dsm.freeze(value, attributes=request.param == "attributes")


@pytest.mark.parametrize("kind", KINDS)
def test_frozen_instance_equals_its_pickle(kind, freeze, pool):
    array = kinds.create(kind, np.arange(5000.0))
    expected, frozen = kinds.describe(pickle.loads(pickle.dumps(array))), freeze(array)
    assert kinds.describe(frozen) == pool.apply(kinds.describe, [frozen]) == expected
    assert not frozen.flags.writeable
    is_shared = kind is not kinds.Summed
    assert kinds.is_shared(frozen) == pool.apply(kinds.is_shared, [frozen]) == is_shared


@pytest.mark.parametrize("kind", KINDS)
def test_stored_instance_equals_its_pickle(kind, region):
    region["array"] = array = kinds.create(kind, np.arange(5000.0))
    expected = kinds.describe(pickle.loads(pickle.dumps(array)))
    for stored in region["array"], region.view("array"), dsm.freeze([array])[0]:
        assert kinds.describe(stored) == expected


@pytest.mark.parametrize("kind", KINDS)
def test_write_to_an_instance_reaches_the_shared_array_or_raises(kind, pool):
    array = kinds.create(kind, dsm.zeros(3))
    if kind is kinds.Summed:
        with pytest.raises(ValueError, match="read-only"):
            pool.apply(operator.setitem, (array, 1, 7))
    else:
        pool.apply(operator.setitem, (array, 1, 7))
        assert np.asarray(array).tolist() == [0, 7, 0]


def test_global_on_a_mapped_file_is_pickled_by_its_class(shared, tmp_path):
    array = kinds.create(kinds.Column, np.memmap(tmp_path / "file", "f8", "w+", shape=3))
    assert shared.submit(lambda: array.fill(7) or array.unit).result() == "pc"
    assert np.asarray(array).tolist() == [7, 7, 7]


@pytest.mark.long
def test_columns_of_an_astropy_table_are_shared(freeze, pool):
    tables, units = map(pytest.importorskip, ["astropy.table", "astropy.units"])
    values = np.arange(5000.0)
    masked = tables.MaskedColumn(values, mask=values < 3, fill_value=-1)
    for kind in tables.Table, tables.QTable:
        table = kind({"distance": values * units.pc, "flux": values, "masked": masked})
        table.add_index("flux")
        frozen = freeze(table)
        expected = repr(table), [True] * 3
        assert kinds.inspect_columns(frozen) == expected
        assert pool.apply(kinds.inspect_columns, [frozen]) == expected
        assert (frozen["masked"].filled()[0], len(frozen.indices)) == (-1, 1)
        assert not frozen["distance"].flags.writeable


@pytest.mark.sampled(2)
@pytest.mark.long
def test_fits_rows_are_shared(freeze, pool, tmp_path):
    tables, fits = map(pytest.importorskip, ["astropy.table", "astropy.io.fits"])
    numbers = np.arange(5000)
    table = tables.Table({"id": numbers.astype("u2"), "name": numbers.astype("U4")})
    table.write(tmp_path / "rows.fits")
    frozen = freeze(fits.getdata(tmp_path / "rows.fits", memmap=False))
    assert tuple(frozen[7]) == (7, "7")
    assert pool.apply(operator.getitem, (frozen, "id")).tolist() == numbers.tolist()
    assert pool.apply(kinds.is_shared, [frozen])


@pytest.mark.long
def test_table_and_image_of_astropy_cannot_be_shared():
    tables, data = map(pytest.importorskip, ["astropy.table", "astropy.nddata"])
    for value in tables.Table({"a": [1]}, units=["m"]), data.CCDData(np.ones((2, 2)), unit="adu"):
        with pytest.raises(dsm.UsageError, match="without"):
            dsm.share(value)


@pytest.mark.sampled(2)
@pytest.mark.long
def test_labeled_array_of_xarray_can_be_frozen_but_not_shared(freeze, pool):
    xarray = pytest.importorskip("xarray")
    array = xarray.DataArray(np.ones((3, 500)), {"day": [4, 5, 6]}, ["day", "x"], attrs={"a": 1})
    for value in array, array.variable, [array, array]:
        with pytest.raises(dsm.UsageError, match=r"coordinates.*freeze"):
            dsm.share(value)
    frozen = freeze(array)
    assert kinds.is_shared(frozen.data)
    assert pool.apply(operator.pos, [frozen]).equals(array)
    assert frozen.identical(array)
    pool.apply(operator.iadd, (array.copy(data=(out := dsm.zeros(array.shape))), 2))
    assert (out == 2).all()
