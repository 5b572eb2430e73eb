"""Decodes keys with their fields."""

from plinth._encoding import Json, from_json, optional_bytes
from plinth._results import Entry, KeyFields


def parse_fields(item: Json) -> KeyFields:
    mod_version, create_version = (int(item[name]) if name in item else None for name in KeyFields._fields[:2])
    return KeyFields(mod_version, create_version, item.get("change_count"), item.get("lease_hash"))


def parse_entry(item: Json) -> Entry:
    value = optional_bytes(item)
    length = item["value_bytes"] if value is None else len(value)
    return Entry(from_json(item["key"]), value, length, parse_fields(item))
