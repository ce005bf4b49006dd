"""Tests configuration archives in both formats, including repacked and corrupt zip files."""

import io
import struct
import tracemalloc
import unicodedata
import zipfile

import hypothesis
import pytest
import yaml
from hypothesis import strategies as st
from tests.support.configs.zip_files import make_zip, write_config_archive

from rollbook.errors import Problem
from rollbook.model.configs import CONFIG_TYPES
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_common.configs.archive import ArchivedConfig, ArchiveWriter, ConfigArchive
from rollbook_common.configs.archive_files import ArchiveLimits

NAMES = st.text("abcXYZ019_.:-é订", min_size=1, max_size=12).filter(lambda name: name not in {".", ".."})
CONFIGS = st.builds(
    ArchivedConfig,
    group=NAMES,
    data_id=NAMES,
    type=st.sampled_from(CONFIG_TYPES),
    description=st.text(st.characters(exclude_categories=["Cs"]), max_size=40),
    tags=st.lists(NAMES, max_size=3).map(tuple),
    app=NAMES | st.just(""),
    is_type_inferred=st.just(value=False),
    namespace=st.just(""),  # Only SQL files name namespaces.
)
ARCHIVES = st.dictionaries(CONFIGS, st.binary(max_size=50), max_size=6).map(
    lambda contents: {config[:2]: (config, content) for config, content in contents.items()}
)


def zip_of(files, **options):
    output = io.BytesIO()
    with zipfile.ZipFile(output, "w", **options) as file:
        for name, content in files.items():
            file.writestr(name, content)
    return output.getvalue()


def contents_of(archive):
    return {config: archive.read_content(config) for config in archive.configs}


@pytest.mark.slow
@pytest.mark.parametrize("examples", [15, pytest.param(50, marks=pytest.mark.thorough)])
def test_round_trip_keeps_everything(examples):
    @hypothesis.settings(max_examples=examples)
    @hypothesis.given(ARCHIVES)
    def check(wanted):
        data = write_config_archive(wanted.values())
        archive = ConfigArchive(data)
        assert contents_of(archive) == dict(wanted.values())
        assert archive.losses == []
        assert data == write_config_archive(wanted.values())
        with zipfile.ZipFile(io.BytesIO(data)) as file:
            listed = yaml.safe_load(file.read(".metadata.yml"))["metadata"]
        assert [(item["group"], item["dataId"]) for item in listed] == list(wanted)

    check()


@pytest.mark.slow
@pytest.mark.parametrize("examples", [15, pytest.param(50, marks=pytest.mark.thorough)])
def test_legacy_format_preserves_content_and_application_names(examples):
    @hypothesis.settings(max_examples=examples)
    @hypothesis.given(ARCHIVES)
    def check(wanted):
        archive = ConfigArchive(write_config_archive(wanted.values(), old_format=True))
        found = {config[:2]: (config.app, content) for config, content in contents_of(archive).items()}
        assert found.keys() == wanted.keys()
        for key, (config, content) in wanted.items():
            assert found[key][1] == content
            if "." in config.data_id.strip(".") and ":" not in "".join(key):
                assert found[key][0] == config.app

    check()


def test_a_line_break_in_an_application_name_does_not_corrupt_the_legacy_format():
    config = ArchivedConfig(group="G", data_id="a.yaml", app="shop\r\neast")
    archive = ConfigArchive(write_config_archive([(config, b"a: 1")], old_format=True))
    assert [config.app for config in archive.configs] == ["shop east"]


def test_type_is_inferred_without_metadata():
    archive = ConfigArchive(zip_of({"G/a.yml": "a: 1", "G/b.JSON": "1", "G/c": "x"}))
    assert [config.type for config in archive.configs] == ["yaml", "json", "text"]


METADATA = "metadata:\n- dataId: a.conf\n  group: G\n  type: toml\n- dataId: gone\n  group: G\n  type: text\n"


def test_unlisted_files_are_imported_and_missing_files_are_reported():
    archive = ConfigArchive(
        zip_of({"G/a.conf": "a=1", ".metadata.yml": METADATA, "G/new.yaml": "b: 1", "x/y/z": "", "loose": ""})
    )
    assert [(c.data_id, c.type) for c in archive.configs] == [("a.conf", "toml"), ("new.yaml", "yaml")]
    assert [loss.name for loss in archive.losses] == ["G/gone", "x/y/z", "loose"]


@pytest.mark.parametrize("folder", ["", "nacos_config_export_20261220083129/", "./", "a/b/"])
@pytest.mark.parametrize("has_metadata", [True, False])
def test_archive_repacked_on_another_system_is_readable(folder, has_metadata):
    files = {"G/a.conf": "a=1", "G/.DS_Store": "x", "H/Ünicode": "", "H/b.yaml": "b: 1"}
    files |= {".metadata.yml": METADATA} if has_metadata else {}
    packed = {folder + unicodedata.normalize("NFD", name): text for name, text in files.items()}
    packed |= {f"__MACOSX/{folder}G/._a.conf": "x", f"{folder}G/": "", f"{folder}Thumbs.db": ""}
    archive = ConfigArchive(zip_of(packed))
    assert {config.data_id: archive.read_content(config) for config in archive.configs} == {
        "a.conf": b"a=1",
        "b.yaml": b"b: 1",
        "Ünicode": b"",
    }
    assert [loss.name for loss in archive.losses] == (["G/gone"] if has_metadata else [])


@pytest.mark.parametrize(
    ("folder", "others"),
    [
        ("export/", ["export/README.md"]),
        ("export/", ["README.md"]),
        ("export/", ["README.md", "export/manifest.json"]),
        ("export/export/", ["export/README.md", "export/export/README.md"]),
        ("nacos_config_export_20261220083129/", ["nacos_config_export_20261220083129/list.txt"]),
        ("shop/", ["shop/readme.txt", "shop/LICENSE", "shop/import.sh", "shop/使用说明.txt"]),
        ("shop/prod/", ["shop/README"]),
    ],
)
def test_files_beside_the_group_folders_are_skipped(folder, others):
    files = dict.fromkeys([*others, f"{folder}G/a.yaml", f"{folder}H/prompt.md"], "1")
    archive = ConfigArchive(make_zip(files), group="DEFAULT_GROUP")
    assert [config.name for config in archive.configs] == ["G/a.yaml", "H/prompt.md"]
    assert sorted(loss.name for loss in archive.losses + archive.documents) == sorted(others)


@pytest.mark.parametrize(
    ("names", "imported"),
    [
        (["shop/app.yaml", "shop/DEFAULT_GROUP/a"], ["DEFAULT_GROUP/a"]),
        (["shop/app.yaml", "shop/old/a", "shop/old/b"], ["shop/app.yaml"]),
        (["shop/app.yaml", "shop/prompt.md", "shop/old/a"], ["shop/app.yaml", "shop/prompt.md"]),
        (["SHOP_GROUP/prompt.md", "SHOP_GROUP/old/a"], ["SHOP_GROUP/prompt.md"]),
        (["export/prompt.md"], ["export/prompt.md"]),
        (["export/G/a", "export/G/old/a"], ["G/a"]),
        (["export/G/old/a"], []),
    ],
)
def test_a_group_with_a_subfolder_is_distinguished_from_a_folder_of_groups(names, imported):
    archive = ConfigArchive(make_zip(dict.fromkeys(names, "1")))
    assert [config.name for config in archive.configs] == imported
    assert len(archive.losses) == len(names) - len(imported)


def test_an_archive_whose_writer_failed_lists_no_files():
    output = io.BytesIO()
    with pytest.raises(KeyError), ArchiveWriter(output) as writer:  # noqa: PT012
        writer.add(ArchivedConfig("G", "a"), b"1")
        raise KeyError
    assert zipfile.ZipFile(output).namelist() == []


def test_small_archive_can_have_a_zip64_end_record():
    """``zip -fz`` writes such archives."""
    data = zip_of({"G/a.yaml": "a: 1"})
    start = data.rfind(b"PK\5\6")
    size, offset = struct.unpack_from("<2L", data, start + 12)
    locator = struct.pack("<4sLQL", b"PK\6\7", 0, start, 1)

    def add_record(count):
        record = struct.pack("<4sQ2H2L4Q", b"PK\6\6", 44, 45, 45, 0, 0, count, count, size, offset)
        return data[:start] + record + locator + data[start:]

    assert [config.data_id for config in ConfigArchive(add_record(1)).configs] == ["a.yaml"]
    assert [config.data_id for config in ConfigArchive(add_record(2**40)).configs] == ["a.yaml"]
    assert "is corrupt" in expect_rejection(data[:start] + locator + data[start:]).detail


def test_metadata_may_be_saved_in_another_encoding():
    (config, _) = ConfigArchive(
        zip_of({"G/a.conf": "a=1", "G/b": "", ".metadata.yml": METADATA.encode("utf-16")})
    ).configs
    assert config.type == "toml"


def test_backslashes_are_separators():
    (config,) = ConfigArchive(zip_of({"G\\a.yaml": "a: 1"})).configs
    assert config[:2] == ("G", "a.yaml")


def test_absolute_and_parent_paths_are_not_imported():
    archive = ConfigArchive(
        zip_of({"../a.yaml": "", "/etc/passwd": "", "G/..": "", "../../a": "", "C:/a b": ""})
    )
    assert archive.configs == []
    assert len(archive.losses) == 5


def expect_rejection(data, **limits):
    with pytest.raises(Problem) as error:
        contents_of(ConfigArchive(data, limits=ArchiveLimits(**limits)))
    assert error.value.field == "file"
    return error.value


def test_zip_bomb_is_rejected_before_extraction():
    data = zip_of({f"G/{i}": bytes(1_000_000) for i in range(6)}, compression=zipfile.ZIP_DEFLATED)
    assert len(data) < 10_000
    problem = expect_rejection(data, unpacked_bytes=5_000_000)
    assert (problem.code, "6000000 bytes" in problem.detail) == ("too_large", True)


def test_entry_that_understates_its_size_is_rejected():
    data = zip_of({"G/a": bytes(3_000_000)}, compression=zipfile.ZIP_DEFLATED)
    lie = data.replace(struct.pack("<L", 3_000_000), struct.pack("<L", 10))
    tracemalloc.start()
    try:
        assert expect_rejection(lie).code == "bad_value"
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


def test_oversized_content_and_too_many_files_are_rejected():
    assert expect_rejection(zip_of({"G/a": bytes(MAX_CONFIG_BYTES + 1)})).code == "too_large"
    names = {f"G/{i}": "" for i in range(100)} | {".metadata.yml": "", "G/": "", "G/.DS_Store": ""}
    assert len(ConfigArchive(zip_of(names), limits=ArchiveLimits(files=100)).configs) == 100
    assert expect_rejection(zip_of(names | {"G/more": ""}), files=100).code == "too_large"


@pytest.mark.parametrize("method", [zipfile.ZIP_BZIP2, zipfile.ZIP_LZMA])
def test_unsupported_compression_method_is_reported(method):
    assert (
        "unsupported compression method; use deflate"
        in expect_rejection(zip_of({"G/a": "x"}, compression=method)).detail
    )


def test_encrypted_entry_is_reported_by_name():
    data = bytearray(zip_of({"G/a": "x"}))
    data[data.rfind(b"PK\x01\x02") + 8] |= 1
    assert "G/a is encrypted" in expect_rejection(bytes(data)).detail


@pytest.mark.slow
@pytest.mark.parametrize("examples", [15, pytest.param(50, marks=pytest.mark.thorough)])
def test_corrupt_archive_is_read_or_cleanly_rejected(examples):
    @hypothesis.settings(max_examples=examples)
    @hypothesis.given(ARCHIVES, st.data())
    def check(wanted, data):
        archive = bytearray(write_config_archive(wanted.values()))
        for _ in range(data.draw(st.integers(1, 4))):
            archive[data.draw(st.integers(0, len(archive) - 1))] = data.draw(st.integers(0, 255))
        archive = archive[: data.draw(st.integers(0, len(archive)))] if data.draw(st.booleans()) else archive
        try:
            contents_of(ConfigArchive(bytes(archive)))
        except Problem as problem:
            assert problem.code in {"bad_value", "too_large"}  # noqa: PT017

    check()


def test_files_with_the_same_name_are_imported_only_if_they_are_identical():
    decomposed = unicodedata.normalize("NFD", "G/é")
    files = [("G/same", "1"), ("G/same", "1"), ("G/a", "1"), ("G\\a", "2"), ("G/é", "1"), (decomposed, "2")]
    archive = ConfigArchive(make_zip(files))
    assert [config.name for config in archive.configs] == ["G/same"]
    assert [loss.name for loss in archive.losses] == ["G/a", "G/é"]


def test_symbolic_links_are_not_imported_as_content():
    link = zipfile.ZipInfo("G/link")
    link.external_attr = 0o120777 << 16
    archive = ConfigArchive(make_zip([(link, "../target")]))
    assert (archive.configs, "symbolic link" in archive.losses[0].reason) == ([], True)


def test_the_metadata_supplies_the_groups_of_an_archive_without_folders():
    archive = ConfigArchive(zip_of({"a.conf": "a=1", "b": "1", ".metadata.yml": METADATA}), group="H")
    assert [config[:3] for config in archive.configs] == [("G", "a.conf", "toml"), ("H", "b", "text")]


def test_inapplicable_metadata_is_reported_as_lost():
    metadata = "metadata:\n- dataId: a\n  group: G\n  type: ini\n  description: misspelled\n"
    archive = ConfigArchive(
        zip_of({"G/a": "1", ".metadata.yml": metadata, ".meta.yml": "G.a.app=x\nG.b.app=y"})
    )
    assert archive.configs[0].details == {"app": "x"}
    for loss, cause in zip(
        archive.losses, ["unknown key description", "type 'ini'", "matches no"], strict=True
    ):
        assert cause in loss.reason


ITEM = "metadata:\n- dataId: a\n  group: G\n"


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        (".metadata.yml", "<html>", "line 1 is not"),
        (".metadata.yml", "metadata:\n- a", "line 2 is not"),
        (".metadata.yml", "metadata:\n- " + "[" * 900, "line 2 is not"),
        (".metadata.yml", "{metadata: " * 1000, "line 1 is not"),
        (".metadata.yml", "%TAG ! tag:a,\n---\n" + ITEM, "%TAG directive"),
        (".metadata.yml", ITEM + "  desc: \x01", "control character U+0001"),
        (".metadata.yml", "configs:\n- dataId: a", "line 1 is not"),
        (".metadata.yml", ITEM + "  desc: &x a\n  use: *x", "line 5 contains an alias"),
        (".metadata.yml", ITEM + "  desc: !!binary /w==", "line 4 has a value for desc that is not Base64"),
        (".metadata.yml", "metadata:\n- dataId: a", "item 1 must have both"),
        (".metadata.yml", ITEM + "  group: H", "line 4 repeats the key group"),
        (".metadata.yml", ITEM + "  desc: 'open", "quoted scalar at line 4"),
        (".metadata.yml", ITEM + '  desc: "\\ud83d"', "escape code at line 4"),
        (".metadata.yml", ITEM + "   desc: misaligned", "not allowed in this context at line 4"),
        (
            ".metadata.yml",
            ITEM + "  configTags: [a, b]",
            "line 4 has a value for configTags that is not a string",
        ),
        (".metadata.yml", ITEM + "  configTags:\n    - a", "line 5 has a value for configTags that is not"),
        (".metadata.yml", (ITEM + "  desc: 订单\n").encode("gbk"), "not valid UTF-8"),
        (".metadata.yml", ITEM + "- dataId: a\n  group: G\n  desc: x", "more than once"),
        (".meta.yml", "G.a=shop", "line 1 does not have the form"),
    ],
)
def test_unreadable_metadata_is_rejected(name, content, cause):
    assert cause in expect_rejection(zip_of({"G/a": "1", name: content})).detail


@pytest.mark.parametrize(
    ("value", "expected"),
    [('"\\ud83d\\ude00"', "😀"), ("!!binary |-\n    YQFi", "a\x01b"), ("'a' # comment", "a")],
)
def test_strings_are_read_as_snakeyaml_writes_them(value, expected):
    (config,) = ConfigArchive(zip_of({"G/a": "1", ".metadata.yml": f"---\n{ITEM}  desc: {value}\n"})).configs
    assert config.description == expected


@pytest.mark.slow
@pytest.mark.parametrize("size", [1_500_000, pytest.param(6_000_000, marks=pytest.mark.thorough)])
@pytest.mark.parametrize(
    ("name", "start", "line", "cause"),
    [
        (".metadata.yml", "", "- a:\n", "exceeds the limit of about 100 items"),
        (".metadata.yml", "", "---\n", "exceeds the limit of about 100 items"),
        (".metadata.yml", "", "\n", "consecutive whitespace"),
        (".metadata.yml", "", "x", "line 1 is not"),
        (".metadata.yml", ITEM, "    b\n", "exceeds the limit of 262144 characters"),
        (".meta.yml", "", "\n", "exceeds the limit of 200 lines"),
    ],
)
def test_metadata_with_millions_of_lines_is_rejected_in_proportional_memory(
    monkeypatch, name, start, line, cause, size
):
    monkeypatch.setattr("rollbook_common.configs.archive._BASE_METADATA_ITEMS", 100)  # tracing is slow
    data = make_zip({"G/a": "1", name: start + line * (size // len(line))})
    tracemalloc.start()
    try:
        assert cause in expect_rejection(data).detail
        assert tracemalloc.get_traced_memory()[1] < 8 * size
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_oversized_metadata_is_rejected_without_being_decompressed():
    data = make_zip({"G/a": "1", ".metadata.yml": "\n" * 17_000_000})
    tracemalloc.start()
    try:
        assert "exceeds the limit of 16777216 bytes; shorten it" in expect_rejection(data).detail
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.thorough
def test_an_export_of_20_000_configurations_is_within_the_metadata_limits():
    details = {"description": "订单服务", "tags": ("a", "b"), "app": "shop", "use": "u", "schema": "{\n}"}
    configs = [ArchivedConfig("G", f"{number}.10", "yaml", **details) for number in range(20_000)]
    data = write_config_archive((config, b"a: 1") for config in configs)
    assert ConfigArchive(data, limits=ArchiveLimits(files=20_000)).configs == configs
