"""The ``rollbook`` command-line interface.

:mod:`rollbook_cli.commands` defines the root command and collects the subcommands from the subpackages. Most
subcommands are async functions that call the HTTP API of a registry or sidecar. The ``api_command`` decorator
in :mod:`rollbook_cli.subcommand_base` runs them in an event loop and passes them an API client.

The entry point makes imports lazy, so no module may rely on the side effects of an import.
"""
