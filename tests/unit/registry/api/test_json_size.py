"""The size check counts the values of a JSON document, and ignores punctuation inside strings."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rollbook.errors import Problem
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.api import json_size


def check(value, max_values=json_size.MAX_JSON_VALUES):
    finish_steps(json_size.check_json_size(json.dumps(value).encode(), max_values))


@given(st.lists(st.text('\\",:[{a'), min_size=2), st.integers(1, 9))
def test_value_count_does_not_depend_on_chunk_boundaries(strings, step):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(json_size, "BYTES_PER_STEP", step)
        check(strings, len(strings))
        with pytest.raises(Problem, match=f"at most {len(strings) - 1} values"):
            check(strings, len(strings) - 1)


def test_fields_are_limited_for_each_object_separately():
    fields = dict.fromkeys(range(json_size.MAX_OBJECT_FIELDS), "a")
    check([fields, fields])
    with pytest.raises(Problem, match="at most 5000 fields in an object"):
        check(fields | {"one more": "a"})
