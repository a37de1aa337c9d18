"""Static checks of the Grafana dashboard and its provisioning files."""

from pathlib import Path

from tests.support.deployment_files import DEPLOY, dashboard, load_yaml


def test_every_panel_has_a_description_and_queries_the_selected_data_source() -> None:
    source, *variables = dashboard()["templating"]["list"]
    panels = [panel for panel in dashboard()["panels"] if panel["type"] != "row"]
    targets = [target for panel in panels for target in panel["targets"]]

    assert (source["name"], source["type"], source["query"]) == ("datasource", "datasource", "prometheus")
    assert {item["datasource"]["uid"] for item in (*variables, *panels, *targets)} == {"${datasource}"}
    assert all(panel["description"] and panel["targets"] for panel in panels)


def test_panels_have_unique_ids_and_do_not_overlap() -> None:
    panels = dashboard()["panels"]
    covered = [
        (position["x"] + right, position["y"] + down)
        for position in (panel["gridPos"] for panel in panels)
        for right in range(position["w"])
        for down in range(position["h"])
    ]

    assert len({panel["id"] for panel in panels}) == len(panels)
    assert len(set(covered)) == len(covered)
    assert max(x for x, _ in covered) < 24


def test_provisioning_matches_the_compose_mounts_and_service_names() -> None:
    services = load_yaml("docker-compose.yml")["services"]
    source = load_yaml("deploy/grafana/provisioning/datasources/prometheus.yml")["datasources"][0]
    directory = load_yaml("deploy/grafana/provisioning/dashboards/kvstore.yml")["providers"][0]["options"]["path"]
    mounted = dict(volume.split(":")[:2] for volume in services["grafana"]["volumes"])

    assert source["url"] == "http://prometheus:9090"
    assert mounted["./deploy/grafana/provisioning"] == "/etc/grafana/provisioning"
    assert mounted["./deploy/grafana/dashboards"] == directory
    home = services["grafana"]["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"]
    assert (DEPLOY / "grafana/dashboards" / Path(home).name).exists()
    assert Path(home).parent == Path(directory)
