"""Reads the registry's files for ``--check-config``, with the same code that reads them at startup."""

from rollbook.errors import Problem, bad_value
from rollbook_common.net.tls import make_tls_context_factory
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.first_administrator import check_password_file
from rollbook_registry.replication.core.peer_handshake import read_peer_secrets
from rollbook_registry.storage.core.interface import StoreOpenError
from rollbook_registry.storage.encrypted_store import read_keys_file
from rollbook_registry.storage.etcd.core.connection_settings import EtcdAccess, EtcdTlsContext
from rollbook_registry.transport.tls import ServerCertificateFiles


def check_files(settings: RegistrySettings) -> None:
    """Raise a `Problem` for the first file that would keep the registry from starting.

    The settings have already read the files for notifications and single sign-on. The store is not opened, so
    this cannot detect that the records need another key, or that the administrator already exists.
    """
    read_keys_file(settings.encryption_keys_file)
    if settings.tls_certificate_file is not None and settings.tls_key_file is not None:
        ServerCertificateFiles(settings.tls_certificate_file, settings.tls_key_file)
    make_tls_context_factory(str(settings.check_ca_file or ""), "--check-ca-file")
    if settings.peers and settings.peer_secret_file is not None:
        read_peer_secrets(settings.peer_secret_file)
    if settings.etcd_endpoints:
        _check_etcd_files(settings.etcd_access)
    if settings.nacos_admin_password_file is not None:
        check_password_file(settings.nacos_admin_password_file)
    if (directory := settings.backup_dir) is not None:
        existing = next(path for path in (directory, *directory.absolute().parents) if path.exists())
        if not existing.is_dir():
            raise bad_value("--backup-dir", str(directory), "the path of a directory")


def _check_etcd_files(access: EtcdAccess) -> None:
    try:
        EtcdTlsContext(access).check_certificate_files()
    except StoreOpenError as error:
        raise Problem("bad_value", str(error)) from None
    try:
        access.read_password()
    except OSError as error:
        flag = "--etcd-password-file"
        detail = f"cannot use {flag} {access.password_file}: {error.strerror}"
        raise Problem("bad_value", detail, field=flag) from None
