"""Tests of the OpenAPI document with outside tools: a linter and a client generator."""
