"""The checks of ``rollbook doctor`` for Nacos clients that cannot connect or can fail calls."""

from collections import defaultdict
from collections.abc import Iterator
from itertools import combinations

from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook_cli.diagnose.doctor.findings import ClusterFinding
from rollbook_common.api.nacos_clients import NacosClientReport


def describe_namespace_uses(report: NacosClientReport) -> Iterator[ClusterFinding]:
    workloads = defaultdict(list)
    # For each Rollbook namespace, the names under which each workload reaches it through an alias.
    aliased: defaultdict[str, defaultdict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for use in report.namespace_uses:
        workloads[use.is_denied, use.describe()].append(use.workload)
        if use.alias and use.requested != DEFAULT_NAMESPACE:
            aliased[use.namespace][use.workload].add(use.requested)
    for (is_denied, text), names in workloads.items():
        yield "warning" if is_denied else "ok", "Nacos namespace", f"{', '.join(names)} {text}", ""
    for namespace, by_workload in aliased.items():
        choices = set(map(frozenset, by_workload.values()))
        if any(first.isdisjoint(second) for first, second in combinations(choices, 2)):
            merged = ", ".join(sorted(set[str]().union(*choices)))
            yield (
                "warning",
                "Nacos namespace",
                f"aliases merge applications that ask for different namespaces into {namespace}: {merged}",
                "If these are separate environments, replace the aliases with kubernetesNamespaces rules.",
            )


def check_nacos_clients(report: NacosClientReport) -> Iterator[ClusterFinding]:
    """Yield a warning for each problem. There is no "ok" finding, because some problems are undetectable."""
    for start in report.interrupted_starts:
        yield "warning", f"pod {start.pod}", start.describe(), start.advice
    for problem in report.connection_problems:
        yield "warning", f"pod {problem.pod}", problem.describe(), problem.advice
    for others in report.other_servers:
        yield "warning", f"pod {others.pod}", others.describe(), others.advice
    for found in report.foreign_addresses:
        yield "warning", f"pod {found.pod}", found.describe(), found.advice
    if report.spring_callers:
        names = ", ".join(f"{ref.service_key} (at {ref.ip})" for ref in report.spring_callers)
        yield (
            "warning",
            "Spring callers",
            f"these applications may keep calling a drained instance for 35 seconds: {names}",
            (
                "Annotate their pods with `rollbook.io/nacos-client: spring`, or set "
                "spring.cloud.loadbalancer.cache.ttl=1s in their configuration. This check cannot detect "
                "that setting, so the warning will remain. "
                "Alternatively, give their providers `rollbook.io/linger: 36s` and a longer grace period."
            ),
        )
    if report.unlisted_sources:
        names = ", ".join(
            f"{each.instance.service_key} at {each.instance.ip} (from {each.source})"
            for each in report.unlisted_sources
        )
        yield (
            "warning",
            "shared networks",
            f"these instances receive everyone's calls, but connect from an unlisted network: {names}",
            (
                "If they run on laptops, narrow --shared-networks (registry.sharedNetworks in the chart) so "
                "that it excludes their addresses. Otherwise, add the network that they connect from."
            ),
        )
    if report.zoned_services:
        names = ", ".join(str(ref.service_key) for ref in report.zoned_services)
        yield (
            "warning",
            "Go callers",
            f"a recent Go SDK finds no instances of these services in the cluster DEFAULT: {names}",
            (
                "Kitex and Kratos ask for that instance cluster by default. If you use them, annotate the "
                "pods of these services with `rollbook.io/cluster: DEFAULT`."
            ),
        )
    if report.missing_replicas:
        missing = ", ".join(map(str, report.missing_replicas))
        yield "warning", "Nacos clients", f"could not be checked on these replicas: {missing}", ""
