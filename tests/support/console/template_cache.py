"""A fixture that speeds up tests with many registries. Import it in a ``conftest.py``."""

import jinja2
import pytest


@pytest.fixture(autouse=True, scope="session")
def _compile_each_template_once():
    """Share compiled templates between registries, because compiling them dominates the console tests."""
    compile_template, compiled = jinja2.Environment.compile, {}

    def compile_once(environment, *arguments, **options):
        key = (*arguments, *options.items())
        if key not in compiled:
            compiled[key] = compile_template(environment, *arguments, **options)
        return compiled[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(jinja2.Environment, "compile", compile_once)
        yield
