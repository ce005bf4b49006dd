"""Runs all cases of a test against one registry, which avoids starting a registry for each case."""

import functools
import inspect
import reprlib

_abbreviations = reprlib.Repr()
_abbreviations.maxstring = _abbreviations.maxother = 200


def for_each(names, rows):
    """Like ``pytest.mark.parametrize`` for an asynchronous test, except that all rows share the fixtures.

    Use this only if no row leaves anything behind that could change the result of another row. The test
    stops at the first row that fails, and the error shows that row's values.
    """
    if isinstance(names, str):
        names, rows = (names,), [(row,) for row in rows]
    cases = [dict(zip(names, row, strict=True)) for row in rows]
    assert cases, "the table is empty"

    def decorate(test):
        @functools.wraps(test)
        async def run_all_rows(**fixtures):
            for case in cases:
                try:
                    await test(**fixtures, **case)
                except BaseException as error:
                    for name, value in case.items():
                        error.add_note(f"with {name} = {_abbreviations.repr(value)}")
                    raise

        # Pytest would look for a fixture for each parameter that remains in the signature.
        signature = inspect.signature(test)
        remaining = [parameter for name, parameter in signature.parameters.items() if name not in names]
        run_all_rows.__signature__ = signature.replace(parameters=remaining)
        return run_all_rows

    return decorate
