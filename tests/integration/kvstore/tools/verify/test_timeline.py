"""Tests the HTML timeline on which `kvstore verify` shows a violation, in a real browser."""

import json
import re
import subprocess
from html import unescape
from pathlib import Path
from typing import Any

import pytest

from kvstore.tools.verify.explain.timeline import render_timeline
from kvstore.tools.verify.history import History
from kvstore.tools.verify.judge import judge
from tests.support.headless_browser import FLAGS, require_chromium
from tests.support.histories import begin, end, history, operation

HTML_INJECTION = "</script><img src=x onerror=document.title='broken-in'>"


def history_with_violation() -> History:
    return history(
        *operation(1, "put", value="a"),
        begin(9, "put", value="slow"),
        *operation(2, "put", value=HTML_INJECTION, node="n1"),
        begin(4, "weak-put", value="w"),
        *operation(3, "read", result_value="a"),
        end(9, "unknown", error="outcome-unknown"),
        *operation(5, "cas", "k", "conflict", value="c", expected="z", result_value=HTML_INJECTION),
    )


def render_page() -> str:
    recorded = history_with_violation()
    return render_timeline(recorded, judge(recorded), "run.jsonl")


def evaluate_in_browser(script: str, tmp_path: Path, *flags: str) -> Any:
    """Load the timeline in Chromium, run the script in the page, and return the script's result."""
    file = tmp_path / "page.html"
    report = f"document.body.dataset.result = JSON.stringify((() => {{ {script} }})());"
    file.write_text(render_page().replace("</body>", f"<script>{report}</script></body>"), "utf-8")
    chromium = require_chromium()
    headless = (*FLAGS, "--no-sandbox", f"--user-data-dir={tmp_path / 'profile'}", "--dump-dom")
    process = subprocess.run(
        [chromium, *headless, *flags, file.as_uri()], capture_output=True, check=True, text=True, timeout=100
    )
    match = re.search(r'data-result="([^"]*)"', process.stdout)
    assert match is not None, process.stderr
    return json.loads(unescape(match[1]))


def test_page_loads_no_external_resources_and_escapes_values() -> None:
    text = render_page()

    assert not re.findall(r"https?://|src=|@import|url\(", text.replace("\\u003cimg src=x", ""))
    assert "<img" not in text
    assert text.count("<script>") == 1


def test_page_shows_a_lane_per_process_and_numbers_the_conflicting_operations(tmp_path: Path) -> None:
    result = evaluate_in_browser(
        """
        const text = selector => [...document.querySelectorAll(selector)].map(element => element.textContent);
        const boxes = [...document.querySelectorAll('.op')].map(op => op.getBoundingClientRect());
        return {title: document.title, lanes: text('.process'), shown: text('.op.shown'),
          rows: text('tbody td:first-child'), open: text('.op.open'),
          narrow: boxes.filter(box => box.width < 40 || box.height < 20).length,
          cut: [...document.querySelectorAll('.op')].filter(op => op.scrollWidth > op.clientWidth + 1).length};
        """,
        tmp_path,
    )

    assert result["title"] == "kvstore verify: violated"
    assert result["lanes"] == [f"process {n}" for n in (1, 2, 3, 4, 9)]
    assert [label[0] for label in result["shown"]] == ["1", "2", "3"]
    assert result["shown"][2] == "3read → 'a'"
    assert result["rows"] == ["1", "2", "3"]
    assert len(result["open"]) == 2
    assert result["narrow"] == 0
    assert result["cut"] == 0


@pytest.mark.extended
def test_operations_can_be_navigated_by_keyboard(tmp_path: Path) -> None:
    result = evaluate_in_browser(
        """
        const first = document.querySelector('.op[tabindex="0"]'), seen = [];
        const at = () => seen.push([document.activeElement.textContent,
          document.querySelector('.description').textContent]);
        first.focus(); at();
        for (const key of ['n', 'n', 'ArrowUp', 'End', 'Home', 'p']) {
          document.activeElement.dispatchEvent(new KeyboardEvent('keydown', {key, bubbles: true})); at();
        }
        return {seen, stops: document.querySelectorAll('.op[tabindex="0"]').length,
          lit: document.querySelectorAll('tr.lit').length};
        """,
        tmp_path,
    )

    labels = [label for label, _ in result["seen"]]
    assert labels[0] == "1put 'a'"
    assert labels[2] == "3read → 'a'"
    assert labels[3].startswith("2put ")
    assert labels[5] == labels[0]
    assert "Process 3 invoked read and got ok: 'a'" in result["seen"][2][1]
    assert result["stops"] == 1
    assert result["lit"] == 1


@pytest.mark.extended
def test_buttons_filter_the_operations_and_switch_to_a_time_axis(tmp_path: Path) -> None:
    result = evaluate_in_browser(
        """
        const buttons = [...document.querySelectorAll('.choice button')];
        const click = name => buttons.find(button => button.textContent === name).click();
        const seen = () => [...document.querySelectorAll('.op')].filter(op => op.offsetParent !== null).length;
        const before = seen(); click('only these 3'); const only = seen();
        click('all operations'); const after = seen();
        const style = document.createElement('style'); style.textContent = '.op { transition: none !important; }';
        document.head.append(style);
        const lefts = () => [...document.querySelectorAll('.op')].map(op => op.getBoundingClientRect().left);
        const byOrder = lefts(); click('by time'); const byTime = lefts();
        return {before, only, after, moved: byOrder.some((left, i) => left !== byTime[i])};
        """,
        tmp_path,
    )

    assert result == {"before": 5, "only": 3, "after": 5, "moved": True}


@pytest.mark.extended
def test_page_follows_the_dark_color_scheme(tmp_path: Path) -> None:
    script = "return getComputedStyle(document.body).backgroundColor;"

    light = evaluate_in_browser(script, tmp_path)
    dark = evaluate_in_browser(script, tmp_path, "--blink-settings=preferredColorScheme=0")

    assert light != dark
