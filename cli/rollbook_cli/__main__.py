from rollbook_cli.commands import main

main()
