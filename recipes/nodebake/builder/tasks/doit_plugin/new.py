"""The wheel's entry point, through which `doit new` works outside a site."""

from typing import NoReturn

from doit.cmd_base import Command

from nodebake.builder.tasks.doit_plugin import site


class New(Command):  # type: ignore[misc]
    """Hand `doit new` and `doit help new` over to Nodebake's main program."""

    doc_purpose = "create a site directory, with a Nodebake cluster file"

    def help(self) -> NoReturn:
        site.main()

    def parse_execute(self, in_args: list[str]) -> NoReturn:
        site.main()
