"""The readers of `kvstore import FILE` accept files as people save them, and name the line and cause of a problem."""

import gzip
import io
import json
import os
import subprocess
import tracemalloc
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvstore.tools.transfer.formats import text_source
from kvstore.tools.transfer.formats.csv_layout import CsvOptions
from kvstore.tools.transfer.formats.detection import detect_format, read_records
from kvstore.tools.transfer.formats.records import InvalidInput, Record
from tests.support.requirements import require_program
from tests.support.tiers import quick_first

SAMPLES = {
    "jsonl": '{"key": "a", "value": "blü"}\n\n{"Key": "b", "VALUE_BASE64": ""}\n',
    "csv": "key,value\na,blü\nb,\n",
    "spreadsheet": 'Settings;;\n;;\n"Value";"KEY";Owner\n"blü";a;me\n;;\n\n;b;\n',
    "tabs": "sep=\t\nkey\tvalue\na\tblü\nb\t",
    "padded": 'key , value\na   , "blü"\nb   , \n',
    "wrapped": 'key,"Owner\n",value,"note\n"\na,,blü,\nb,,,\n',
    "single quotes": "'key','value','ttl'\n'a','blü',' '\n'b','',''\n",
    "markdown": "| key | value |\n|---|:---|\n| a | blü |\n| b | |\n",
    "short markdown rule": "key | value\n:-: | -\n| a | blü\nb |\n",
    "unnamed first column": "|key|value\n|a|blü\n|b|\n",
    "object": '{\n  "a": "blü",\n  "b": ""\n}\n',
    "array": '[{"key": "a", "value": "blü"}, {"key": "b", "value": ""}]',
    "env": "# Settings\n\nexport a = 'blü' # colour\nb=\n",
    "etcd": '{"header":{"revision":2},"kvs":[{"key":"YQ==","value":"YmzDvA=="},{"key":"Yg=="}],"count":2}\n',
    "consul": '[\n{"key": "a", "flags": 0, "value": "YmzDvA=="},\n{"key": "b", "flags": 0, "value": ""}\n]\n',
    "list": '{"keys": [\n{"key": "a", "size": 4, "value": "blü"},\n{"key": "b", "size": 0, "value": ""}\n]}\n',
}
NOTES = ("Owner", "note", "Notes , old", "a\nb")


def records_of(
    path: Path, encoding: str | None = None, warnings: list[str] | None = None, ignored=NOTES, **csv_options
) -> Iterator[Record]:
    with io.FileIO(path) as file:
        source = text_source.TextSource(file, encoding)
        file_format = "csv" if csv_options else detect_format(source, path.name)
        ignored = () if ignored is NOTES and file_format != "csv" else ignored
        options = {"allow_empty": False, "csv_options": CsvOptions(**csv_options), "ignored_fields": ignored}
        for record in read_records(source, file_format, **options):
            if isinstance(record, InvalidInput):
                raise record
            yield record
    if warnings is not None:
        warnings += source.warnings.messages()


def read(path: Path, contents: str | bytes, **options) -> list[tuple[str, str]]:
    path.write_bytes(contents.encode() if isinstance(contents, str) else contents)
    return [(record.key, record.value.decode()) for record in records_of(path, **options)]


@pytest.mark.parametrize("name", SAMPLES)
def test_format_is_detected_in_every_encoding_and_with_every_line_ending(tmp_path: Path, name: str) -> None:
    path, text, expected = tmp_path / "input", SAMPLES[name], [("a", "blü"), ("b", "")]
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-be"):
        for ending in ("\n", "\r\n", "\r"):
            assert read(path, text.replace("\n", ending).encode(encoding)) == expected
    assert read(path, gzip.compress(text.encode())) == expected
    assert read(path, text.encode("cp1252"), encoding="windows-1252") == expected


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("requested", [None, "UTF-16"])
def test_utf_16_needs_no_byte_order_mark(tmp_path: Path, encoding: str, requested: str | None) -> None:
    assert read(tmp_path / "input", "设置\r\nkey,value\r\na,b".encode(encoding), encoding=requested) == [("a", "b")]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('[{"key":"a","value":"8080"},{"key":"b","value":"x-y"}]', [("a", "8080"), ("b", "x-y")]),
        ('[{"key":"a","value":"x-y","flags":""}]', [("a", "x-y")]),
        ('{"Title":"x","header":{"logo": 1.50}}', [("Title", "x"), ("header", '{"logo":1.50}')]),
        ('{"header":"x"}', [("header", "x")]),
        ('{"keys":["a"],"kvs":[],"ttl":5}', [("keys", '["a"]'), ("kvs", "[]"), ("ttl", "5")]),
        ('{"keys":[]}', []),
        ('{"header":{"revision":1}}', []),
        ('| key | value |\n|-|-|\n| a\\|b | "x" \\| y |\n| - | - |\n', [("a|b", '"x" | y'), ("-", "-")]),
        ('key|value\n-|\na|"x|y"\n', [("-", ""), ("a", "x|y")]),
        ("a=1\nb=id,key,value\n", [("a", "1"), ("b", "id,key,value")]),
    ],
)
def test_file_is_not_mistaken_for_a_similar_format(tmp_path: Path, text: str, expected: list[tuple[str, str]]) -> None:
    assert read(tmp_path / "input", text) == expected


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("a.csv", 'key,value,"Notes , old"\na, 1 ,\n', [("a", " 1 ")]),
        ("a.env", "a='it\\'s \\'#1'\nb='C:\\x\\' # note\n", [("a", "it's '#1"), ("b", "C:\\x\\")]),
        ("a.csv", 'key,value\r\na,"1,\r\n""2"""\r\nb, 007 \r\n', [("a", '1,\r\n"2"'), ("b", " 007 ")]),
        ("a.env", 'a="1\r\n\\"2\\"\\n#"\nb=\'\\n$x\'\nc=x#y=z', [("a", '1\n"2"\n#'), ("b", "\\n$x"), ("c", "x#y=z")]),
        (
            "a.jsonl",
            '{"key":1,"value":0.10000000000000000001}\n{"key":"b","value":{"x": [true, "\\ud83d\\ude00"]}}',
            [("1", "0.10000000000000000001"), ("b", '{"x":[true,"\\ud83d\\ude00"]}')],
        ),
        ("a.json", '{"kvs":[{"key":"Yg=="},{"key":"YQ==","value":"eA=="}],"count":12345}', [("b", ""), ("a", "x")]),
    ],
)
def test_values_are_exact_wherever_a_chunk_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, text: str, expected: list[tuple[str, str]]
) -> None:
    for size in range(8, len(text) + 2):
        monkeypatch.setattr(text_source, "CHUNK_BYTES", size)
        assert read(tmp_path / name, text) == expected, size


@pytest.mark.parametrize(
    ("name", "contents", "position", "cause"),
    [
        ("a.txt", "hello\n", "line 1", "format is unknown"),
        ("a.xlsx", b"PK\x03\x04", "line 1", "save a spreadsheet as CSV"),
        ("a.csv", "a,1\n", "line 1", "header row is missing"),
        ("a.csv", "key,value,Value\n", "line 1", "appears twice"),
        ("a.csv", 'key,value\na,"1\n2"\nb,1,5\n', "line 4", "has 3 cells"),
        ("a.csv", "key,value\nb;1\n", "line 2", "only 1 of"),
        ("a.csv", 'key,value\na,"1\nb,2\n', "line 2", "quotes do not match"),
        ("a.csv", "key,value\na,1\nkey,value\n", "line 3", "repeats the header"),
        ("a.csv", b"key,value\na,1\nb,Z\xfcrich\n", "line 3", "--encoding windows-1252"),
        ("a.csv", "key,value,expires_at\na,1,2030-01-02\n", "line 2", "time zone"),
        ("a.csv", "key,value,ttl\na,1,0\n", "line 2", "never expires"),
        ("a.csv", "key;value;ttl\na;1;1.500\n", "line 2", "ambiguous"),
        ("a.jsonl", '// keys\n{"key":"a","value":"1"}', "line 1", "no comments"),
        ("a.csv", 'key,value,"a\nb"\n,1,\n', "line 3", "key is empty"),
        ("input", "Year=2030\nkey;value\n", "line 1", "--format env or csv"),
        ("input", "key  version  size  value\n", "line 1", "-o json"),
        ("a.env", "a=`date`\n", "line 1", "backtick"),
        ("a.env", "export a=1 b=2\n", "line 1", "split the line"),
        ("a.env", "a=-----BEGIN KEY-----\nYQ==\n", "line 1", "continues in the next line"),
        ("a.env", ";a=1\n", "line 1", "not a variable name"),
        ("a.env", 'a="\\\\host\\new"\n', "line 1", "Windows path"),
        ("a.env", "a=1\nb\n", "line 2", "NAME=value"),
        ("a.env", 'a="1\nb=2\n', "line 1", "no closing"),
        ("a.env", 'a="1\nb="2"\n', "line 1", "in line 2 is followed"),
        ("a.env", 'a="C:\\new"\n', "line 1", "Windows path"),
        ("a.jsonl", '{"key":"a","value":"1"}\n{"key":"b"\n{"key":"c"}\n', "line 2", "invalid JSON"),
        ("a.jsonl", b'{"key":"a","value":"1"}\n{"key":"b","value":"\xfc"}', "line 2", "not valid UTF-8"),
        ("a.jsonl", '{"key":"a","value":null}', "line 1", "null"),
        ("a.jsonl", '{"key":"a","value":"1","Value":"2"}', "line 1", "appears twice"),
        ("a.jsonl", '{"key":"a","value_base64":"*"}', "line 1", "base64"),
        ("a.json", '[{"key":"a","value":"blue"}]', "line 1, entry 1", "text or base64"),
        ("a.json", '{"keys":[{"key":"a","size":1}]}', "line 1, entry 1", "--values"),
        ("a.json", '{"keys":[\n{"key":"a","value":"1"}', "line 2, entry 1", "incomplete"),
        ("a.json", '{"kvs":[{"key":"YQ=="},{"key":"Yg=="}]}', "line 1, entry 1", "--keys-only"),
        ("a.json", '{"kvs":[{"key":"YQ==","value":"eA=="},{"key":"/w=="}]}', "line 1, entry 2", "not UTF-8"),
        ("a.json", '{"kvs":[{"key":"YQ==","value":"eA=="}],"more":true}', "line 1", "--limit"),
        ("a.json", '{"header":{},"count":3}', "line 1", "--count-only"),
        ("a.json", '{"title":"x","keys":[{"key":"a","value":"1"}]}', "line 1", "no field 'title'"),
        ("a.json", '{"header":{"revision":1},"title":"x"}', "line 1", "no field 'title'"),
        ("a.json", '{"key":"a","region":"x"}', "line 1", "--format json-object"),
        ("a.json", '{"name":"a"}\n{"name":"b"}', "line 1", '"key" is missing'),
        ("a.json", '{"a":"1",\n"b":null}', "line 2", "null"),
        ("a.json", '{"a":["\\ud800"]}', "line 1", "lone surrogate"),
        ("a.json", '{"":"1"}', "line 1", "name is empty"),
        ("a.json", '{"a":"' + "x" * 70_000 + '"}\n{"a":"2"}', "line 2", "more text follows"),
        ("table", "| key | value |\n|---|---|\n| a | ls | sort |\n", "line 3", "more cells"),
        ("table", "| key | value |\n|---|---|\n| a | || |\n", "line 3", "more cells"),
        ("table", "|key|value|\n|---|---|\n|a|C:\\|\n", "line 3", "may be escaped"),
        ("table", "| key | value |\n|---|---|\n\n| name | age |\n|---|---|\n", "line 4", "second table"),
        ("table", " key | value\n-----+------\n a   | 1\n", "line 2", "psql --csv"),
        ("table", "+-----+-------+\n| key | value |\n+-----+-------+\n| a   | 1     |\n", "line 3", "psql --csv"),
        ("a.csv.gz", gzip.compress(b"key,value\na,1\n", mtime=0)[:-4], "line 1", "gzip data is corrupt"),
        ("a.ini", "[server]\nport=1\n", "line 1", "sections"),
        ("a.toml", "a=1\n[server]\n", "line 2", "sections"),
        ("a.properties", "a=1\\\n2\nb=C:\\users\n", "line 3", "four hexadecimal digits"),
        ("a.properties", "a=\\ud83d\n", "line 1", "lone surrogate"),
        ("a.properties", "=1\n", "line 1", "key is empty"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_bad_or_ambiguous_input_is_rejected(
    tmp_path: Path, name: str, contents: str | bytes, position: str, cause: str
) -> None:
    with pytest.raises(InvalidInput, match=cause) as raised:
        read(tmp_path / name, contents)
    assert str(raised.value.position) == position


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("Title\nkey,value\n", "text above it is ignored"),
        ("key,value\na,1\nTotal,1\n", "spreadsheet's total"),
        ("a=1\\\n", "does not continue"),
        ("a=${HOME}\n", "not expanded"),
        ("a=1 #2\n", "taken as a comment"),
        (r"a='D:\\data'", "python-dotenv reads one"),
        (r'a="it\'s"', "some programs decode it"),
        (r"a=http\://db", "--format properties"),
        ("a=pa$$1", "not expanded"),
        ("a=1\xa0", "invisible space"),
        ("export a=~/bin", "shell would interpret"),
        ("key,value\n---,---\n", "dashes is ignored"),
        ("key,value,ttl\na,b\\,5\n", "does not escape"),
        ("key\tvalue\na\t\\N\n", "stored as written"),
        ("| key | value |\n|---|---|\n| a | `b` |\n", "stored as written"),
        ("| key | value |\n|---|---|\n\nUse a | b\n", "apart from the table"),
    ],
)
def test_doubtful_text_causes_a_warning(tmp_path: Path, text: str, warning: str) -> None:
    warnings: list[str] = []
    read(tmp_path / "input", text, warnings=warnings)
    assert [warning in message for message in warnings] == [True]


@pytest.mark.parametrize(
    ("name", "text", "cause"),
    [
        ("a", '{"kvs":[{"key":"YQ==","value":"eA==","lease":7}]}', "'a' has a lease"),
        ("a", '{"kvs":[{"key":"YQ==","value":"eA==","ttl":7}]}', "'ttl' would be lost"),
        ("a", '[{"key":"a/","flags":7,"value":null}]', "'flags' would be lost"),
        ("a", '[{"key":"a","flags":0,"value":"eA==","namespace":"shop"}]', "'namespace' would be lost"),
        ("a", '[{"Key":"a","Flags":0,"Value":"eA==","Session":"adf4"}]', "'session' would be lost"),
        ("a", '{"key":"a","value":"1","expiry":3}', "'expiry' would be lost"),
        ("a", '{"keys":[{"key":"a","value":"1"}],"next":"b"}', "ends before the store's last key"),
        ("a", '{"keys":[{"key":"a","value":"1","expires_in":5}]}', "expire too late"),
        ("a", '{"keys":[{"key":"a","value":"1"}],"next":"b"}{"keys":[]}', "--ignore-field next"),
        ("a", '{"kvs":[{"key":"YQ==","value":"eA=="}],"more":true}{"kvs":[]}', "--ignore-field more"),
        ("a", "key,value,expiry\n", "'expiry' would be lost"),
        ("a", ",key,value\n0,a,1\n", "column 1 would be lost"),
        ("a", "a,1\nkey,value\n", "row would be lost"),
        ("a", "key,value\n# a, b\n", "looks like a comment"),
        ("a", "key,value\na,b,\n", "may be data"),
        ("a", 'key ,value\na,"b "\n', "quoted cell would be lost"),
        ("a", 'key\tvalue\na\t"b"\n', "may be part of it"),
        ("a", "| key | value |\n|---|---|\n| a |\n", "fewer cells"),
        ("a", "a='1'#2\n", "shell keeps the '#'"),
        ("a", r"a='it\' #1'", "next quote"),
        ("a", r'a="\$5"', "python-dotenv keeps"),
        ("a", r'export a="1\n"', "shell keeps"),
        ("a.properties", r"path=C:\temp\dir", "would be removed"),
        ("a.properties", "a=1\\", "may be incomplete"),
    ],
)
def test_data_that_would_be_lost_or_changed_is_rejected(tmp_path: Path, name: str, text: str, cause: str) -> None:
    with pytest.raises(InvalidInput, match=cause):
        read(tmp_path / name, text)


@pytest.mark.parametrize(
    "text",
    [
        '{"kvs":[{"key":"YQ==","value":"eA==","lease":7}]}',
        '[{"key":"a","flags":0,"value":"eA==","lease":7}]',
        '{"key":"a","value":"x","Lease":7}',
        '{"kvs":[{"key":"YQ==","value":"eA=="}],"more":true}',
        '{"keys":[{"key":"a","value":"x"}],"next":"b"}',
        "key,LEASE,value\na,7,x\n",
    ],
)
def test_field_can_be_left_out_on_purpose(tmp_path: Path, text: str) -> None:
    assert read(tmp_path / "input", text, ignored=["lease", "more", "next"]) == [("a", "x")]


def test_comment_above_a_table_without_a_header_is_named(tmp_path: Path) -> None:
    with pytest.raises(InvalidInput, match="looks like a comment"):
        read(tmp_path / "a.tsv", "# Codes\nAMS\tAmsterdam\n", no_header=True, delimiter="\t")
    assert read(tmp_path / "a.csv", '"#fff",white\n', no_header=True) == [("#fff", "white")]


@pytest.mark.parametrize("cut", quick_first(2, range(8)))
def test_large_json_value_and_the_records_after_it_are_exact(tmp_path: Path, cut: int) -> None:
    large = '["' + "x" * cut + '",' + '{"é]":[1.50e3,true,"\\ud83d\\ude00\\""]},' * 30_000 + "null]"
    values = [large, "1.10", '{"a":[]}', "true"]
    text = "".join(f'{{"key":"k{n}","value":{value} ,"ttl":5}}\n' for n, value in enumerate(values))
    assert read(tmp_path / "a.jsonl", text) == [(f"k{n}", value) for n, value in enumerate(values)]
    assert read(tmp_path / "a.json", f'{{"a":{large},"b":[]}}') == [("a", large), ("b", "[]")]
    with pytest.raises(InvalidInput, match="invalid JSON"):
        read(tmp_path / "a.jsonl", text.replace("null]", "nil]"))


def test_value_that_all_programs_read_alike_causes_no_warning(tmp_path: Path) -> None:
    warnings: list[str] = []
    text = "a='C:\\x' # note\n" + 'b="C:\\\\bin \\d"\nexport c=http://x/?y=1#z\n'
    assert read(tmp_path / "a.env", text, warnings=warnings) == [
        ("a", "C:\\x"),
        ("b", "C:\\bin \\d"),
        ("c", "http://x/?y=1#z"),
    ]
    assert warnings == []


def test_warnings_beyond_the_limit_are_counted(tmp_path: Path) -> None:
    warnings: list[str] = []
    read(
        tmp_path / "a.csv",
        "key,value," + ",".join(f"c{number}" for number in range(30)),
        warnings=warnings,
        key_column="key",
    )
    assert warnings[-1].startswith("line 1 and 9 more: further columns")


@pytest.mark.parametrize("start", ["", "#" * 70_000 + "\n"], ids=len)
def test_utf_8_is_not_read_in_another_encoding(tmp_path: Path, start: str) -> None:
    with pytest.raises(InvalidInput, match="looks like UTF-8"):
        read(tmp_path / "a.env", f"{start}a=blüÁ", encoding="windows-1252")


@pytest.mark.parametrize("value", ["`see #12`", "`a` #b", '"say "hi""', "'it's'", "'a'\\''b'", '"a" b'])
def test_reading_continues_after_a_bad_value_that_ends_in_its_line(tmp_path: Path, value: str) -> None:
    (tmp_path / "a.env").write_text(f"a={value}\nb=2\n")
    with io.FileIO(tmp_path / "a.env") as file:
        bad, good = read_records(text_source.TextSource(file, None), "env", allow_empty=False)
    assert (type(bad), good.key) == (InvalidInput, "b")


PROPERTIES = r"""# A comment does not continue \
! old=1
url=jdbc\:postgresql\://db
  city : Z\u00FCrich \ud83d\ude00
a\ b\=c=\ x\ty\\
list = one, \
    # two, \

spaced  value
quoted="a" #b
path=C:\\temp
"""
PROPERTY_VALUES = {
    "url": "jdbc:postgresql://db",
    "city": "Zürich 😀",
    "a b=c": " x\ty\\",
    "list": "one, # two, ",
    "spaced": "value",
    "quoted": '"a" #b',
    "path": "C:\\temp",
}
PRINT_PROPERTIES = """class Print {
    public static void main(String[] paths) throws Exception {
        var properties = new java.util.Properties();
        properties.load(new java.io.FileInputStream(paths[0]));
        properties.forEach((key, value) -> System.out.println(
            java.util.Arrays.toString((key + "\\0" + value).getBytes(java.nio.charset.StandardCharsets.UTF_8))));
    }
}"""


def test_properties_are_decoded_and_surprising_lines_cause_warnings(tmp_path: Path) -> None:
    warnings: list[str] = []
    assert dict(read(tmp_path / "a.properties", PROPERTIES, warnings=warnings)) == PROPERTY_VALUES
    assert [message.split(":")[0] for message in warnings] == ["line 6 and 1 more", "line 9"]


@pytest.mark.extended
def test_properties_are_read_as_java_reads_them(tmp_path: Path) -> None:
    require_program("javac")
    found = read(tmp_path / "a.properties", PROPERTIES)
    (tmp_path / "Print.java").write_text(PRINT_PROPERTIES)
    lines = subprocess.check_output(["java", "Print.java", "a.properties"], cwd=tmp_path).splitlines()
    assert dict(found) == dict(bytes(n % 256 for n in json.loads(line)).decode().split("\0") for line in lines)


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ('Title\nkey;Setting Name;Wert;value\n9;a;"1;\n2";9\n', {"key_column": "setting name", "value_column": "WERT"}),
        ('value,key\na,"1;\n2"\n', {"key_column": "value", "value_column": "key"}),
        ('key:value\na:"1;\n2"\n', {"delimiter": ":"}),
        ('\na,"1;\n2"\n', {"no_header": True}),
        ('sep=;\n"1;\n2";x,y;a\n', {"no_header": True, "key_column": "3", "value_column": "1"}),
    ],
)
def test_csv_options_select_the_columns(tmp_path: Path, text: str, options: dict) -> None:
    assert read(tmp_path / "input", text, **options) == [("a", "1;\n2")]


@pytest.mark.parametrize(
    ("text", "options", "cause"),
    [
        ("| a\\|b | key | value |\n", {"key_column": "key"}, "contains a bar"),
        ("a;1,5\n", {"no_header": True}, "--delimiter"),
        ("a,1,5\n", {"no_header": True}, "first row has 3 cells"),
        ("a,1\nb,1,5\n", {"no_header": True}, "the first row has 2"),
        ("a,1\n", {"no_header": True, "value_column": "3"}, "no column 3"),
        ("name,value\n", {"key_column": "id"}, 'columns "id" and "value"'),
        ("name,Name,value\n", {"key_column": "name"}, "appears twice"),
        ("name,value\nName,Value\n", {"key_column": "name"}, "repeats the header"),
    ],
)
def test_uncertain_columns_are_rejected(tmp_path: Path, text: str, options: dict, cause: str) -> None:
    with pytest.raises(InvalidInput, match=cause):
        read(tmp_path / "input", text, **options)


@pytest.mark.parametrize(
    ("text", "warning"), [("Key,Value", "header"), ("Report,", "title"), ("a, 1", "spaces are kept")]
)
def test_doubtful_first_row_without_a_header_causes_a_warning(tmp_path: Path, text: str, warning: str) -> None:
    warnings: list[str] = []
    read(tmp_path / "input", text, warnings=warnings, no_header=True)
    assert [warning in message for message in warnings] == [True]


def test_document_on_one_line_is_not_held_in_memory(tmp_path: Path) -> None:
    path = tmp_path / "dump.json"
    path.write_text('{"kvs":[' + ",".join(['{"key":"YQ==","value":"' + "eHh4" * 5_000 + '"}'] * 400) + "]}")
    tracemalloc.start()
    try:
        assert sum(1 for _ in records_of(path)) == 400
        assert tracemalloc.get_traced_memory()[1] < path.stat().st_size / 4
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_pipe_that_delivers_single_bytes_is_read_like_a_file(pack) -> None:
    reader, writer = os.pipe()

    def write() -> None:
        with io.FileIO(writer, "w") as pipe:
            for byte in pack(SAMPLES["csv"].encode("utf-16")):
                pipe.write(bytes([byte]))

    with io.FileIO(reader) as pipe, ThreadPoolExecutor() as pool:
        pool.submit(write)
        assert "".join(text_source.TextSource(pipe, None).lines()) == SAMPLES["csv"]
