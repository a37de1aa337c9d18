"""Produces the reference of the HTTP API: the OpenAPI document, the node's home page, and docs/reference/http.md.

Start reading at document.py, which builds the OpenAPI document from ../../openapi.json and from the request body
schemas of body_schemas.py. content.py turns that document into headings, paragraphs, tables and examples. rendering.py
formats them as Markdown or HTML, and handler.py serves the results. `make http-reference` regenerates
docs/reference/http.md.
"""
