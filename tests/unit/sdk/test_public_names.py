"""Tests that the SDK's public names remain available."""

import importlib

import pytest

# Applications can import these names, so add to this list but never remove from it.
PUBLIC_NAMES = {
    "rollbook": """
        Balancing Client ConfigSubscription ConfigUpdate ConfigVersion Entry EntryRef Instance Matching
        Pattern Problem Selection ServiceCount ServiceKey Subscription Update __version__
    """,
    "rollbook.balance": """
        Balancer ConsistentHash DEFAULT_STRATEGY Feedback LeastConnections Outliers PowerOfTwoChoices Random
        ResponseTime RoundRobin Rules STRATEGIES SmoothWeightedRoundRobin Strategy Surroundings Weighed
        WeightedRandom check_strategy eligible strategy
    """,
    "rollbook.balance.balancer": "Balancer MAX_SILENT_SKIPPED ZONE_RETRY_SECONDS log",
    "rollbook.balance.consistent_hash": """
        ConsistentHash MAX_LOAD_FACTOR POINTS_PER_INSTANCE count_ring_points hash_to_ring
    """,
    "rollbook.balance.feedback": """
        DECAY_SECONDS Feedback InFlightRequests MAX_REMEMBERED_CHANGES MAX_TRACKED_INSTANCES
        MIN_FIRST_FAILURE_SECONDS MIN_SILENCE_SECONDS SILENCE_FACTOR UNKNOWN_RESPONSE_SECONDS
    """,
    "rollbook.balance.least_connections": "LeastConnections",
    "rollbook.balance.outlier_detection": """
        DEFAULT_OUTLIER_RULES MAX_SILENT_EJECTION Outliers Rules UNREPORTED_PROBE_SECONDS
    """,
    "rollbook.balance.random_choice": """
        MIN_RESPONSE_SECONDS PowerOfTwoChoices RESPONSE_TIME_REFRESH_SECONDS Random ResponseTime
        WeightedRandom draw_index
    """,
    "rollbook.balance.retries": "RetryPicker",
    "rollbook.balance.round_robin": "RoundRobin SmoothWeightedRoundRobin",
    "rollbook.balance.strategies": """
        DEFAULT_STRATEGY STRATEGIES STRATEGY_ENTRY_POINT_GROUP Strategy Surroundings check_strategy strategy
    """,
    "rollbook.balance.weights": """
        MIN_SLOW_START_SHARE SLOW_START_STEPS SlowStart Weighed compute_local_share compute_zone_factors
        replace_weights
    """,
    "rollbook.client": "Client log",
    "rollbook.configs": "ConfigRef ConfigSubscription ConfigUpdate ConfigVersion",
    "rollbook.errors": """
        HTTP_STATUS_BY_CODE PROBLEM_CONTENT_TYPE Problem ProblemDetails bad_size bad_value copy_problem
        missing_value over_limit prefix_problem_field problem_from_details problem_from_validation
        unknown_query_parameter ANY_VALUE
    """,
    "rollbook.events": """
        Answered ConfigChanged ConfigConfirmed ConfigRefused Confirmed Connected Disconnected Ended Event
        Found LeaseRefused ListChanged Lost NotListed PatternAnswered Rebooted Rejected Unreachable Withdrawn
    """,
    "rollbook.model": """
        Entry EntryRef HEARTBEAT_INTERVAL_KEY Instance MAX_KUBERNETES_LENGTH MAX_TIMING_MS REMOVE_AFTER_KEY
        ServiceCount ServiceList ServicePage TIMING_KEYS UNHEALTHY_AFTER_KEY check_entry check_entry_ref
        check_local_entry check_metadata check_weight is_protected read_timing_ms
    """,
    "rollbook.patterns": """
        Pattern WILDCARD check_group_pattern check_name_pattern check_service_pattern compile_wildcards
        make_pattern matches_wildcards
    """,
    "rollbook.selector": """
        ACCEPTED_SELECTOR MATCH_ALL SELECTOR_REGEX Selector SelectorOperator SelectorTerm parse_selector
    """,
    "rollbook.subscription": "Matching Selection Subscription",
    "rollbook.timeouts": """
        ATTEMPTS_PER_ADDRESS CONFIG_REQUEST_TIMEOUT CONNECT_TIMEOUT DEFAULT_HEARTBEAT_INTERVAL MAX_BACKOFF
        MIN_BACKOFF NEXT_ADDRESS_DELAY PING_IDLE_SECONDS PING_TIMEOUT REFUSAL_RETRY_INTERVAL RELEASE_TIMEOUT
        SERVICE_PAGE_TIMEOUT WEBSOCKET_CLOSE_TIMEOUT
    """,
}


@pytest.mark.parametrize("module_name", PUBLIC_NAMES)
def test_public_names_are_importable(module_name):
    module = importlib.import_module(module_name)
    assert [name for name in PUBLIC_NAMES[module_name].split() if not hasattr(module, name)] == []
