"""Static checks of the Dockerfile that need no Docker daemon."""

import re

from tests.support.deployment_files import ROOT, dockerfile_stages

STAGES = {name: (base, lines) for name, base, lines in dockerfile_stages()}


def test_all_stages_derive_from_the_configurable_base_image() -> None:
    bases = {base for base, _ in STAGES.values()}

    assert bases - STAGES.keys() == {"${PYTHON_IMAGE}"}


def test_a_build_without_a_target_gives_the_node_image() -> None:
    assert [*STAGES.values()][-1] == ("runtime", [])


def test_final_images_run_as_a_numeric_non_root_user() -> None:
    for stage in ("runtime", "loadtest"):
        users: list[str] = []
        base = stage
        while base in STAGES and not users:
            base, lines = STAGES[base]
            users = [line.split()[1] for line in lines if line.startswith("USER ")]
        assert re.fullmatch(r"[1-9]\d{3,}:[1-9]\d{3,}", users[-1]), stage


def test_final_images_install_no_packages() -> None:
    """The pip settings and the pip cache must stay in the builder stages."""
    for stage in ("runtime", "loadtest"):
        _, lines = STAGES[stage]
        assert not [line for line in lines if re.search(r"\bpip\b|PIP_|\bapt", line)], stage


def test_dependencies_are_installed_with_pinned_versions() -> None:
    installs = [line for _, lines in STAGES.values() for line in lines if re.search(r"\bpip install\b", line)]

    assert installs
    assert all("-c constraints.txt" in line or "--no-deps" in line for line in installs)


def test_build_context_contains_exactly_the_copied_files() -> None:
    build_context = {
        line[1:] for line in (ROOT / ".dockerignore").read_text("utf-8").splitlines() if line.startswith("!")
    }
    copies = [line for _, lines in STAGES.values() for line in lines if re.match(r"COPY (?!--from)", line)]
    copied = {source for line in copies for source in line.split()[1:-1]}

    assert copied == build_context
    assert all((ROOT / source).exists() for source in copied)


def test_no_docker_file_names_a_package_index_or_registry() -> None:
    for file in ("Dockerfile", "docker-compose.yml", "tests/e2e/docker/prometheus/Dockerfile"):
        hosts = re.findall(r"https?://([\w.-]+)", (ROOT / file).read_text("utf-8"))
        assert set(hosts) <= {"127.0.0.1", "n1", "n2", "n3"}, file
