from rollbook_registry.tools.records.cli import main

main(prog_name="rollbook-records")
