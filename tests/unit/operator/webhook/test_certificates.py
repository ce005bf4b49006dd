"""Tests for the webhook's certificates and the CA bundle that API servers trust."""

import base64
import datetime as dt

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from rollbook_operator.core.certificates import CertificateBundle
from rollbook_operator.webhook import certificate_rules

NOW = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
NAME = "rollbook-webhook.rollbook.svc"


@pytest.fixture(scope="module")
def bundle():
    return certificate_rules.create_bundle(name=NAME, now=NOW, previous=None)


def day(number):
    return NOW + dt.timedelta(days=number)


def test_new_certificate_is_for_the_service_and_signed_by_its_ca(bundle):
    certificate = x509.load_pem_x509_certificate(bundle.certificate)
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == [
        certificate_rules.service_dns_name("rollbook-webhook", "rollbook")
    ]
    key = serialization.load_pem_private_key(bundle.key, None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    assert key.curve.name == "secp256r1"
    assert certificate_rules.find_certificate_fault(bundle, name=NAME, now=NOW) == ""


def test_certificate_is_renewed_after_two_thirds_of_its_lifetime(bundle):
    renew_at = certificate_rules.renewal_time(bundle)
    assert dt.timedelta(days=242) < renew_at - NOW < dt.timedelta(days=244)
    second = dt.timedelta(seconds=1)
    assert not certificate_rules.find_certificate_fault(bundle, name=NAME, now=renew_at - second)
    assert certificate_rules.find_certificate_fault(bundle, name=NAME, now=renew_at) == "expiring"


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"certificate": b"rubbish"}, "unreadable"),
        ({"key": b"rubbish"}, "unreadable"),
        ({"ca_certificate": b"rubbish"}, "unreadable"),
        ({"key": "other"}, "key_mismatch"),
        ({"ca_certificate": "other"}, "not_signed"),
    ],
)
def test_invalid_bundle_is_detected(bundle, change, reason):
    other = certificate_rules.create_bundle(name=NAME, now=NOW, previous=None)
    values = {k: getattr(other, k) if v == "other" else v for k, v in change.items()}
    corrupted = CertificateBundle(
        **{
            "ca_certificate": bundle.ca_certificate,
            "certificate": bundle.certificate,
            "key": bundle.key,
            **values,
        }
    )
    assert certificate_rules.find_certificate_fault(corrupted, name=NAME, now=NOW) == reason


def test_missing_misnamed_or_not_yet_valid_certificate_is_detected(bundle):
    assert certificate_rules.find_certificate_fault(None, name=NAME, now=NOW) == "missing"
    assert certificate_rules.find_certificate_fault(bundle, name="elsewhere.x.svc", now=NOW) == "other_name"
    assert certificate_rules.find_certificate_fault(bundle, name=NAME, now=day(-2)) == "not_yet_valid"


def test_previous_ca_is_trusted_until_it_expires(bundle):
    renewed = certificate_rules.create_bundle(name=NAME, now=day(250), previous=bundle)
    both = certificate_rules.trusted_authorities(renewed, day(250))
    assert both == renewed.ca_certificate + bundle.ca_certificate
    assert len(x509.load_pem_x509_certificates(both)) == 2
    assert certificate_rules.trusted_authorities(renewed, day(366)) == renewed.ca_certificate


def test_bundle_is_read_back_from_the_secret(bundle):
    renewed = certificate_rules.create_bundle(name=NAME, now=day(250), previous=bundle)
    assert CertificateBundle.from_secret(renewed.to_secret()) == renewed
    assert CertificateBundle.from_secret({}) is None
    assert CertificateBundle.from_secret({**renewed.to_secret(), "tls.key": "%"}) is None


def test_ca_bundle_patch_contains_only_outdated_webhooks():
    right = base64.b64encode(b"CA").decode()
    configuration = {
        "webhooks": [
            {"name": "a", "clientConfig": {"caBundle": right}},
            {"name": "b", "clientConfig": {"service": {}}},
        ]
    }
    assert certificate_rules.make_ca_bundle_patch(configuration, b"CA") == {
        "webhooks": [{"name": "b", "clientConfig": {"caBundle": right}}]
    }
    configuration["webhooks"].pop()
    assert certificate_rules.make_ca_bundle_patch(configuration, b"CA") is None
