"""Sphinx configuration for `make docs`: the Markdown pages and the package's docstrings."""

import re

import dsm_native

project = "dsm_native"
author = "the dsm_native authors"
version = release = dsm_native.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
napoleon_numpy_docstring = False
napoleon_use_rtype = False
napoleon_use_ivar = True  # an Attributes section must not define a member a second time
html_theme = "furo"
html_static_path = ["site.css"]
html_css_files = ["site.css"]
html_title = f"dsm_native {version}"
html_copy_source = html_show_sourcelink = html_show_copyright = False
myst_heading_anchors = 3
# Docstrings put names into single backticks: a link to what is documented, else code.
default_role = "py:obj"
autodoc_typehints = "none"
autodoc_member_order = "bysource"


def setup(app):
    """Add markup to the docstrings, which are written as plain text for `help()`."""
    app.connect("autodoc-process-docstring", protect_summary, priority=400)  # before napoleon
    app.connect("autodoc-process-docstring", mark)
    app.connect("autodoc-process-signature", shorten)


def protect_summary(app, what, name, thing, options, lines):
    """Give attributes an empty type, or napoleon takes the text before a colon for their type."""
    if what in ("attribute", "data", "property") and lines and lines[0].strip():
        lines[0] = f": {lines[0]}"


def mark(app, what, name, thing, options, lines):
    """Mark indented paragraphs as code, and link exception names."""
    paragraphs = "\n".join(lines).split("\n\n")
    for place, text in enumerate(paragraphs):
        if text.startswith("    "):
            after_code = place and paragraphs[place - 1].startswith(("::", "    "))
            paragraphs[place] = text if after_code else f"::\n\n{text}"
        elif not text.startswith("="):
            paragraphs[place] = re.sub(r"(?<![`\w.])([A-Z]\w+Error)\b(?![`(])", r"`\1`", text)
    lines[:] = "\n\n".join(paragraphs).split("\n")


def shorten(app, what, name, thing, options, signature, returned):
    """Remove `self`, C types and private parameters from a signature."""
    if signature is None:
        return None
    if signature.startswith("(handle"):  # made by the package: see Cluster
        return "", None
    signature = re.sub(r"^\(self(?:, )?", "(", signature)
    signature = re.sub(r"\b(?:bool|int|uint32_t|double|object) (?=\w)", "", signature)
    signature = re.sub(r", _\w+=[^,)]*", "", signature)
    return re.sub(r"=<object[^>]*>", "=…", signature), returned
