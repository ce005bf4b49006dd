"""Sample configurations: typical files with their expected findings, and files that are slow to parse."""

import itertools
import string
import sys

from rollbook.model.limits import MAX_CONFIG_BYTES

# Newer versions of ``json`` point to a trailing comma, and older versions to the bracket after it.

SPRING = """\
defaults: &defaults
  url: ${DB_URL:jdbc:mysql://db:3306/shop}
  "[a.b]": '#{1 + 2}'
orders:
  <<: *defaults
  <<: [*defaults]
  url: overridden
rules:
- !SHARDING
  tables: !!com.example.Tables {t_order: !Ref ds}
- {operator: =, at: 2016-12-31 23:59:60, zero: 0000-00-00, id: 0x_}
1: number
"1": string
text: |
  \u3000\u3000第一段
  \u00a0a: 1
title: \u3000标题 with\u00a0space # \u00a0comment
quoted: "a
  \u00a0b"
---
orders: &defaults 1
"""

NO_BREAK = "a no-break space (U+00A0) is read as text"

# Each case has a file name, its content, and the start of each expected finding.
EVERYDAY = [
    ("spring.yaml", SPRING, []),
    ("windows.yaml", "\ufeff" + SPRING.replace("\n", "\r\n"), []),
    (
        "duplicate.yaml",
        '名: 😀\nserver:\n  port: 1\n  "port": 2\nserver: {a: 1, a: 2}\n',
        [
            'line 4, column 3: duplicate key "port", first defined on line 3',
            'line 5, column 1: duplicate key "server", first defined on line 2',
            'line 5, column 16: duplicate key "a", first defined on line 5',
        ],
    ),
    ("indent.yaml", "server:\r\n\u00a0\u00a0port: 1\r\n", [f"line 2, column 1: {NO_BREAK}"]),
    ("partly.yaml", "a:\n  b:\n  \u3000c: 1\n", ["line 3, column 3: an ideographic space (U+3000)"]),
    ("colon.yaml", "a: 1\nport:\u00a08080\nb: 2\n", [f"line 2, column 6: {NO_BREAK}"]),
    ("dash.yaml", "a:\n  -\u00a0b\n", [f"line 2, column 4: {NO_BREAK}"]),
    ("block.yaml", "a: |\n\u00a0\u00a0text\nb: 1\n", [f"line 2, column 1: {NO_BREAK}"]),
    ("joined.yaml", "a: 1\n\ufeffb: 2\n", ["line 2, column 1: a byte order mark (U+FEFF)"]),
    ("tab.yaml", "a:\n\tb: hunter2\n", ["line 2, column 1: invalid YAML: tabs cannot be used"]),
    ("control.yaml", "名: 字\nb: \x1bhunter2\n", ["line 2, column 4: invalid YAML: the control character"]),
    ("alias.yaml", "a: &x 1\n---\nb: *x\n", ["line 3, column 4: invalid YAML: the alias"]),
    ("merge.yaml", "a:\n  <<: hunter2\n", ["line 2, column 7: invalid YAML: the value of <<"]),
    ("tagged.yaml", "a: !!int hunter2\n", ["line 1, column 4: invalid YAML"]),
    ("valid.json", '\ufeff{"a": [{"a": 1}, {"a": -1.5e3}],\r\n"id": ' + "9" * 5000 + "}", []),
    ("duplicate.json", '{"a": 1,\n "\\u0061": 2}', ['line 2, column 2: duplicate key "a"']),
    ("indent.json", '{\n\u00a0"a": 1}', [f"line 2, column 1: invalid JSON: {NO_BREAK}"]),
    ("nan.json", '{"a": NaN}', ["line 1, column 7: invalid JSON"]),
    ("comma.json", '["hunter2",\n]', ["line 1, column 11: invalid JSON"]),
    ("valid.toml", "\ufeff[a.b]\r\nc.d = [1, {e = 'f'}] # g\r\n[[h]]\r\n[[h]]\r\n", []),
    ("duplicate.toml", "a = 1\na = 'hunter2'\n", ['line 2, column 1: invalid TOML: duplicate key "a"']),
    ("indent.toml", "[a]\n\u00a0b = 1\n", [f"line 2, column 1: invalid TOML: {NO_BREAK}"]),
    ("escape.toml", 'a = """\nhunter2\\q"""\n', ["line 2, column 10: invalid TOML"]),
    ("valid.properties", "a=${b:c}\\\n  d\ntitle=\u3000标题\n\\u00a0=1\n#---\na=2\n", []),
    ("bom.properties", "\ufeffa=1\n", ["line 1, column 1: the content starts with a byte order mark"]),
    ("duplicate.properties", "a=1\r\n a : hunter2\r\n", ['line 2, column 2: duplicate key "a"']),
    (
        "spaces.properties",
        "\u00a0a=1\nb\u00a0=2\nc=\u00a03\n",
        [f"line {n}, column {n}: {NO_BREAK}" for n in (1, 2, 3)],
    ),
    ("list.properties", "a=b,\\\n \u00a0c\n", [f"line 2, column 2: {NO_BREAK}"]),
    ("path.properties", "a=b,\\\n  C:\\users\n", ["line 2, column 5: invalid properties file"]),
    ("valid.xml", '<?xml version="1.0" encoding="utf-8"?>\n<a><![CDATA[\n\u00a0]]>\n&#160;<b/></a>', []),
    ("tags.xml", "<名>\r\n😀<b></名>", ["line 2, column 7: invalid XML: mismatched tag"]),
    ("indent.xml", "<a>\n \u00a0<b/>\n</a>", [f"line 2, column 2: {NO_BREAK}"]),
    ("utf16.xml", '<?xml version="1.0" encoding="UTF-16"?><a/>', ["line 1, column 31: the content declares"]),
    ("gbk.xml", "<?xml version='1.0' encoding='GBK'?><a>名</a>", ["line 1, column 31: the content declares"]),
    ("valid.html", '<!doctype html><meta charset="utf-8"><ul><li>1 < 2<li>名</ul>', []),
    ("open.html", "<p>\n<div>", ["line 2, column 1: element is never closed"]),
    ("gbk.html", "<html>\n<meta charset=gbk>名</html>", ["line 2, column 15: the content declares"]),
    ("notes.txt", "\ufeff\u00a0{[", []),
]


def fill(unit, start="", end="", *, size=MAX_CONFIG_BYTES):
    """Repeat a string as often as the size allows. Each ``@`` in it becomes a different short name."""
    room = size - len(f"{start}{end}".encode())
    if "@" not in unit:
        return start + unit * (room // len(unit.encode())) + end
    letters = string.ascii_letters + string.digits
    names = ("".join(name) for length in (3, 4) for name in itertools.product(letters, repeat=length))
    parts = []
    for name in names:
        part = unit.replace("@", name)
        room -= len(part.encode())
        if room < 0:
            break
        parts.append(part)
    return start + "".join(parts) + end


def _nest(depth, unit):
    return "[" * depth + unit + "]" * depth + ","


ALIAS_BOMB = "a0: &a0 [x]\n" + "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n},' * 9}]\n" for n in range(50))
_MERGE_BOMB = "a0: &a0 {x: 1}\n" + "".join(
    f"a{n + 1}: &a{n + 1} {{<<: [{f'*a{n},' * 9}]}}\n" for n in range(50)
)
_ENTITY_BOMB = '<!ENTITY e0 "x">' + "".join(f'<!ENTITY e{n + 1} "{f"&e{n};" * 9}">' for n in range(50))

_SAME_HASH = [n * sys.hash_info.modulus for n in range(1, 21)]
COLLIDING_KEYS = {
    "integers": "".join(f"{key}: 1\n" for key in _SAME_HASH),
    "floats": "".join(f"{2.0 ** (61 * n):.17e}: 1\n" for n in range(-10, 10)),
    "set": "!!set\n" + "".join(f"? {key:#x}\n" for key in _SAME_HASH),
    "merged": "<<:\n" + "".join(f"- {key}: 1\n" for key in _SAME_HASH),
    "aliased": "".join(f"k{key}: &{key} {key}\n*{key} : 1\n" for key in _SAME_HASH),
}
"""YAML mappings with 20 different keys that have the same hash."""

# Maps a file name to a function that creates the content, and to a part of the expected finding, if any.
EXPENSIVE = {
    "chinese.txt": (lambda: fill("配置中心的一行文字\n"), ""),
    "emoji.txt": (lambda: fill("😀"), ""),
    "quotes.txt": (lambda: fill('"', "😀"), ""),
    "lines-of-quotes.txt": (lambda: fill('"' * 200 + "😀\n"), ""),
    "empty-lines.txt": (lambda: fill("\n", "a"), ""),
    "short-lines.txt": (lambda: fill("{\n"), ""),
    "unique-lines.txt": (lambda: fill("@\n"), ""),
    # Leave room for the editor, which can lengthen a line ending when it restores the original ones.
    "mixed-line-endings.txt": (lambda: fill("\n\r", "a\n", size=MAX_CONFIG_BYTES - 100), ""),
    "ordinary.yaml": (lambda: fill("s@:\n  port: 1\n", end="a: 1\na: 2\n"), "duplicate key"),
    "nested.yaml": (lambda: fill("- "), "the limit is 500 levels"),
    "nested-flow.yaml": (lambda: fill(_nest(490, "a"), "[", "]"), ""),
    "flow.yaml": (lambda: fill("1,", "[", "]"), ""),
    "keys.yaml": (lambda: fill("k@,", "{", "}"), ""),
    "anchors.yaml": (lambda: fill("&@ ,", "[", "]"), "read as a YAML anchor"),
    "aliases.yaml": (lambda: ALIAS_BOMB + _MERGE_BOMB.replace("a", "b"), ""),
    "base-60.yaml": (lambda: fill(":1", "? 1"), "read as a number"),
    "whitespace.yaml": (lambda: fill("b ", "a" + " " * 500_000), "the limit is 10,000 characters"),
    "directives.yaml": (lambda: fill("%TAG !@! a\n", end="--- a"), "the limit is 1,000 characters"),
    "false-spaces.yaml": (lambda: fill(" \u00a0\n", "a: |\n"), ""),
    "ordinary.json": (lambda: fill('"@":[1],\n', "{", '"aaa":1}'), "duplicate key"),
    "nested.json": (lambda: fill("["), "the limit is 500 levels"),
    "arrays.json": (lambda: fill(_nest(400, ""), "[", "1]"), ""),
    "integer.json": (lambda: fill("9"), ""),
    "ordinary.toml": (lambda: fill("[s@]\nport = 1\n", end="port = 2"), "duplicate key"),
    "dotted-key.toml": (lambda: fill("a.", end="a=1"), "the limit is 100 levels"),
    "header.toml": (lambda: fill("a.", "[", "a]"), "the limit is 100 levels"),
    "dotted-keys.toml": (lambda: fill("@" + ".a" * 90 + "=1\n"), "the limit is 100,000"),
    "deep-table.toml": (lambda: fill("@" + ".a" * 98 + "=1\n", "[" + "a." * 98 + "a]\n"), "100 levels"),
    "tables.toml": (lambda: fill("[@]\n"), "the limit is 100,000"),
    "arrays.toml": (lambda: fill("@=[]\n"), "the limit is 100,000"),
    "nested.toml": (lambda: fill("[", "a="), "the limit is 100 levels"),
    "integer.toml": (lambda: fill("9", "a="), "the limit is 4,300 characters"),
    "string.toml": (lambda: fill("😀\\n", 'a="""', '"""'), ""),
    "literal.toml": (lambda: fill("名", "a='''", "'''"), ""),
    "ordinary.properties": (lambda: fill("@\n", end="aaa"), "duplicate key"),
    "continued.properties": (lambda: fill("ab\\\n", "k="), ""),
    "escapes.properties": (lambda: fill("\\名"), "Java drops this backslash"),
    "ordinary.xml": (lambda: fill('<b@ c="d"/>\n', "<a>", "</b>"), "mismatched tag"),
    "nested.xml": (lambda: fill("<a>"), "the limit is 500 levels"),
    "attributes.xml": (lambda: fill(' a@=""', "<a", "/>"), ""),
    "declared-attributes.xml": (lambda: fill(' a@ ID ""', "<!DOCTYPE a [<!ATTLIST a", ">]><a/>"), "1,000"),
    "entities.xml": (lambda: f'<!DOCTYPE a [{_ENTITY_BOMB}]><a b="&e50;"/>', "declares an entity"),
    "open.html": (lambda: fill("<p>"), ""),
    "brackets.html": (lambda: fill("<"), ""),
    "attributes.html": (lambda: fill('""', "<a "), "unterminated tag"),
    "tags.html": (lambda: fill("<a "), "too large to check"),
    "comments.html": (lambda: fill("<!--"), "unterminated comment"),
    "meta.html": (lambda: fill("<meta" + " " * 4000), "unterminated tag"),
}
