"""The configuration of Sphinx, with which ``make site`` builds the documentation site. Every warning fails the build.

The top of the source tree is the top of the site. So a link between two files works in the repository and on the site.
"""

import sys
from pathlib import Path

sys.path[:0] = [str(Path(__file__).parent), str(Path(__file__).parent.parent)]

import paxos  # noqa: E402

project = html_title = "Paxos for Python"
version = release = paxos.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx_click", "site_hooks"]

root_doc = "README"
include_patterns = ["*.md", "docs/**.md"]
exclude_patterns = [".*", "build"]
nitpicky = True

myst_heading_anchors = 6  # as on GitHub
myst_enable_extensions = ["deflist"]
smartquotes = False  # it would turn --data into a dash
highlight_language = "text"

autodoc_member_order = "bysource"
autodoc_default_options = {
    "members": True,
    "undoc-members": True,
    # A class shows what it inherits, except from these. They have their own entries, here or in Python's documentation.
    # Group is not among them, because users look for `execute` and `read` under Node and Client.
    "inherited-members": "StateMachine, Replicated, BaseException, OSError, Set, MutableSet, tuple, object",
}
autodoc_preserve_defaults = True
python_use_unqualified_type_names = True
python_maximum_signature_line_length = 88
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_copy_source = False
html_show_copyright = False
