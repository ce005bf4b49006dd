"""The configuration part of the fake Nacos server."""

import base64
import fnmatch
import hashlib
import json
import secrets
import time

from aiohttp import web
from tests.support.nacos.fake_routes import RejectedError, route, rpc

from rollbook.model.configs import ConfigKey


class FakeConfigs:
    """A base class of ``FakeNacos``.

    Attributes:
        configs: The content of each configuration.
        details: The ``additionMap`` of each configuration's last write.
        history: The author of each write to a configuration, oldest first.
        releases: The content, rule and data key of each gray release, by configuration and gray name.
        release_history: The operation and gray name of each change to a configuration's gray releases.
        encrypts: Whether the server has an encryption plugin for data IDs that start with ``cipher-``.
        alter: Turns the content of a publish request into what is stored, or into ``None`` to ignore it.
    """

    def __init__(self):
        super().__init__()
        self.configs, self.details, self.history = {}, {}, {}
        self.releases, self.release_history = {}, {}
        self.encrypts, self.alter = False, lambda content: content

    def publish(self, key, content, **details):
        """Write a configuration, or delete it if ``content`` is ``None``."""
        self.configs[key] = content
        self.history.setdefault(key, []).append(details.get("src_user"))
        kept = {k: v for k, v in self.details.pop(key, {}).items() if k in {"appName", "config_tags"}}
        if content is None:
            del self.configs[key]
        else:
            self.details[key] = kept | details | {"modifyTime": int(time.time() * 1000)}
        tenant = {} if key.namespace == "public" else {"tenant": key.namespace}
        for connection in self.connections:
            if key in connection.subscriptions:
                connection.push("ConfigChangeNotifyRequest", dataId=key.data_id, group=key.group, **tenant)

    def publish_release(self, key, name, content, rule="", data_key=""):
        """Write a gray release such as ``beta`` or ``tag_blue``, or stop it if ``content`` is ``None``."""
        self.release_history.setdefault(key, []).append(("D" if content is None else "I", name))
        self.releases[key, name] = content, rule, data_key
        if content is None:
            del self.releases[key, name]

    def _md5(self, key):
        return _hash(self.configs[key]) if key in self.configs else ""

    def _is_encrypted(self, key):
        return self.encrypts and key.data_id.startswith("cipher-")

    # --- gRPC --------------------------------------------------------------------------------------------

    @rpc("ConfigBatchListenRequest")
    def _listen(self, connection, body):
        contexts = {read_config_key(context): context for context in body["configListenContexts"]}
        if not body["listen"]:
            connection.subscriptions -= contexts.keys()
            return {}
        # Nacos 2 looks up "public" literally, so such a listener is never notified.
        connection.subscriptions |= {
            key for key, context in contexts.items() if context["tenant"] != "public" or self.version > 2
        }
        return {"changedConfigs": [c for key, c in contexts.items() if c["md5"] != self._md5(key)]}

    @rpc("ConfigQueryRequest")
    def _query_config(self, _, body):
        key = read_config_key(body)
        if tag := body.get("tag"):
            (content, _, data_key), is_beta = self._find_release(key, tag, missing=300)
            found = {"content": content, "md5": _hash(content), "encryptedDataKey": data_key}
            return found | ({"beta": True} if is_beta else {"tag": tag})
        if key not in self.configs:
            raise RejectedError(300, "config data not exist")
        details = self.details.get(key, {})
        return {
            "content": self.configs[key],
            "md5": self._md5(key),
            "contentType": details.get("type", "text"),
            "encryptedDataKey": details.get("encryptedDataKey", ""),
        }

    @rpc("ConfigPublishRequest")
    def _publish_config(self, _, body):
        key = read_config_key(body)
        if not body["content"].strip():
            raise RejectedError(400, "content is blank")
        if body.get("casMd5") and self._md5(key) not in {"", body["casMd5"]}:
            raise RejectedError(500, "Cas publish fail, server md5 may have changed.")
        content, details = self.alter(body["content"]), body.get("additionMap", {})
        if len(details.get("config_tags", "").split(",")) > 5:
            raise RejectedError(400, "too much config_tags, over 5")
        if self._is_encrypted(key) and not details.get("encryptedDataKey"):
            details["encryptedDataKey"] = secrets.token_hex(4)
            content = f"{details['encryptedDataKey']}:{base64.b64encode(content.encode()).decode()}"
        if details.get("betaIps") or details.get("tag"):
            name = "beta" if details.get("betaIps") else f"tag_{details['tag']}"
            self.publish_release(key, name, content, details.get("betaIps"), details.get("encryptedDataKey"))
        elif content is not None:
            self.publish(key, content, **details)
        return {}

    @rpc("ConfigRemoveRequest")
    def _remove_config(self, _, body):
        key = read_config_key(body)
        if key not in self.configs and self.version > 2:
            raise RejectedError(500, '"configAdvance" is null')
        self.publish(key, None)
        return {}

    # --- HTTP --------------------------------------------------------------------------------------------

    @route("GET /v1/cs/history/configs", "GET /v3/admin/cs/history/configs")
    def _list_configs(self, query):
        names = {"dataId", "group", "groupName", "type", "appName", "modifyTime"}
        return [{name: item[name] for name in names & item.keys()} for item in self._find_configs(query)]

    @route("GET /v3/admin/cs/config/list")
    def _search_configs_v3(self, query):
        names = ("namespaceId", "groupName", "dataId", "type", "appName", "md5")
        items = [
            {name: item[name] for name in names} | {"modifyTime": 0} for item in self._find_configs(query)
        ]
        return self.paginate(items, query)

    @route("GET /v1/cs/configs")
    def _search_configs(self, query):
        if "show" in query:
            return self._show_config(query)
        if "beta" in query:
            return {"code": 200, "message": "query beta ok", "data": self._show_beta(query)}
        if "tag" in query:
            return self._read_tag_release(query)
        return self.paginate(self._find_configs(query), query)

    @route("GET /v3/admin/cs/config")
    def _show_config(self, query):
        return next(iter(self._find_configs(query)), None)

    @route("GET /v3/admin/cs/config/beta")
    def _show_beta(self, query):
        key = read_config_key(query)
        if (key, "beta") not in self.releases:
            if self.version > 2:
                raise RejectedError(404, '{"code":20004,"message":"resource not found"}')
            return None
        content, ips, data_key = self.releases[key, "beta"]
        rule = (
            {"grayRule": json.dumps({"type": "beta", "expr": ips})} if self.version > 2 else {"betaIps": ips}
        )
        shown = self._decrypt(key, content, data_key)
        return {"content": shown, "md5": _hash(content), "encryptedDataKey": data_key, **rule}

    def _find_release(self, key, tag, *, missing):
        beta = self.releases.get((key, "beta"))
        is_beta = beta is not None and "127.0.0.1" in beta[1].split(",")
        found = beta if is_beta else self.releases.get((key, f"tag_{tag}"))
        if found is None:
            raise RejectedError(missing, "config data not exist\n")
        return found, is_beta

    def _read_tag_release(self, query):
        key = read_config_key(query)
        (content, _, data_key), is_beta = self._find_release(key, query["tag"], missing=404)
        headers = {
            "Content-MD5": _hash(content),
            **({"isBeta": "true"} if is_beta else {"tag": query["tag"]}),
        }
        headers |= {"Encrypted-Data-Key": data_key} if data_key else {}
        return web.Response(text=self._decrypt(key, content, data_key), headers=headers)

    @route("GET /v1/cs/history", "GET /v3/admin/cs/history/list", "GET /v3/admin/cs/history")
    def _list_history(self, query):
        key = read_config_key(query)
        changes = [
            {"srcUser": author, "opType": "U", "publishType": "formal"}
            for author in self.history.get(key, ())
        ]
        changes += [
            {"opType": operation.ljust(10), "publishType": "gray", "grayName": name}
            for operation, name in self.release_history.get(key, ())
        ]
        changes = [change | {"id": str(n)} for n, change in enumerate(changes)]
        if "nid" in query:
            return changes[int(query["nid"])]
        if self.version > 2:
            changes = [{k: v for k, v in change.items() if k != "grayName"} for change in changes]
        return self.paginate(changes[::-1], query | {"pageSize": min(500, int(query["pageSize"]))})

    def _decrypt(self, key, content, data_key):
        if not self._is_encrypted(key):
            return content
        return base64.b64decode(content.removeprefix(f"{data_key}:")).decode()

    def _find_configs(self, query):
        wanted = read_config_key(query)
        # A "blur" search uses the SQL operator LIKE, even for the namespace.
        wildcards = str.maketrans({"_": "?"} if query.get("search") == "blur" else {})
        patterns = [part.translate(wildcards) or "*" for part in wanted]
        return [
            self._describe_config(key)
            for key in self.configs
            if all(map(fnmatch.fnmatchcase, key, patterns, strict=True))
        ]

    def _describe_config(self, key):
        details = self.details.get(key, {})
        content = self._decrypt(key, self.configs[key], details.get("encryptedDataKey"))
        tenant = "" if key.namespace == "public" else key.namespace
        extras = ("use", "effect", "schema") if self.version == 2 else ()
        return {
            **{name: details.get(name) for name in ("modifyTime", *extras)},
            "createUser": details.get("src_user"),
            **({"namespaceId": key.namespace} if self.version > 2 else {"tenant": tenant}),
            "encryptedDataKey": details.get("encryptedDataKey", ""),
            "dataId": key.data_id,
            "groupName" if self.version > 2 else "group": key.group,
            "content": content,
            "md5": self._md5(key),
            "type": details.get("type", "text"),
            "appName": details.get("appName", ""),
            "desc": details.get("desc"),
            "configTags": details.get("config_tags"),
        }


def _hash(content):
    return hashlib.md5(content.encode()).hexdigest()


def read_config_key(fields):
    """Return the configuration that a gRPC body or an HTTP query names."""
    namespace = fields.get("tenant") or fields.get("namespaceId") or "public"
    return ConfigKey(namespace, fields.get("group") or fields.get("groupName", ""), fields.get("dataId", ""))
