"""The build corrects Cython's output where that is unsafe without the GIL."""

import re
from pathlib import Path

import pytest

import dsm_native


def test_get_of_a_dict_borrows_no_reference_without_the_gil():
    source = Path(dsm_native.__file__).parent / "_native/values/codec.c"
    if not source.exists():
        pytest.skip("the package is not a built checkout")
    start = r"__Pyx_PyDict_GetItemDefault\([^()]*\) \{\n#ifdef Py_GIL_DISABLED\n(.*?)#endif"
    (body,) = re.findall(start, source.read_text(), re.S)
    assert "return PyDict_GetItemRef(" in body
