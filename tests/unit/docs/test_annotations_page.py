"""The annotations reference lists exactly the annotations that the operator supports."""

import re

from tests.support.programs.doc_examples import ROOT

from rollbook_common.kubernetes.extra_services import SERVICES_PREFIX
from rollbook_operator.configs.core import config_map_parser
from rollbook_operator.core.pod_annotations import KNOWN_ANNOTATIONS, METADATA_PREFIX

PAGE = (ROOT / "docs/reference/annotations.md").read_text()


def documented_in(heading):
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"^\| `([^`]+/[^`]+)` \|", section, re.MULTILINE)


def test_every_pod_annotation_is_documented():
    supported = [*KNOWN_ANNOTATIONS, f"{METADATA_PREFIX}<key>", f"{SERVICES_PREFIX}<name>"]
    assert sorted(documented_in("Pod annotations")) == sorted(supported)


def test_every_config_map_annotation_is_documented():
    assert documented_in("ConfigMap annotations") == list(config_map_parser.KNOWN_ANNOTATIONS)
