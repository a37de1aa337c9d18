"""The code blocks of docs/guides/kubernetes.md."""

import re

from tests.support.repository import ROOT

_GUIDE = (ROOT / "docs/guides/kubernetes.md").read_text("utf-8")
SECTIONS = {section.partition("\n")[0]: section for section in _GUIDE.split("\n## ")}


def blocks(heading: str, language: str = "sh") -> list[str]:
    """Return the code blocks in one section of the guide."""
    return re.findall(rf"^```{language}\n(.*?)^```", SECTIONS[heading], re.MULTILINE | re.DOTALL)


def service_names(service: str, namespace: str) -> list[str]:
    """Return the names under which the cluster's DNS resolves a Service."""
    return [service, *(f"{service}.{namespace}{suffix}" for suffix in ("", ".svc", ".svc.cluster.local"))]
