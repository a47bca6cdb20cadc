"""exo: run large language models on the machines you have, from the shell."""

from exo_cli.compat import install_import_hook

__version__ = "0.8.0.dev0"

install_import_hook()
