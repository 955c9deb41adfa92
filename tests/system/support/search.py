"""The Python environment of `search/`, which `install_search` in `.ci/tools` creates."""

from support.programs import BUILT, SOURCES

SEARCH = SOURCES / "search"
SEARCH_PYTHON = BUILT / "search/bin/python"
# In `PYTHONPATH`, these modules replace packages that need Docker or PyTorch.
STAND_INS = SEARCH / "stand_ins"
