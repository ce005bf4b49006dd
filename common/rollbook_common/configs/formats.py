"""Decides the format of a configuration, for every check, edit, and display of its content."""

from rollbook.model.configs import DEFAULT_CONFIG_TYPE, guess_config_type


def select_format(data_id: str, config_type: str) -> str:
    """Return the format in which applications parse a configuration, which is ``text`` if it is unknown.

    The extension takes precedence, because Spring ignores the type and Nacos clients rarely set it.
    """
    by_extension = guess_config_type(data_id)
    return (
        config_type
        if by_extension == DEFAULT_CONFIG_TYPE and config_type not in {"", "unset"}
        else by_extension
    )
