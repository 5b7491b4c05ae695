#!/usr/bin/env python3
"""Fails if the Rust SDK has a call, an option or a result that C or Python lacks.

It also checks that a test names each call of theirs, and that C's structs can grow. It only reads
the sources, as rustfmt lays them out. `make lint` runs it.
"""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# Shorthands for list_mirrors and try_change_mirrors.
SHORTHANDS = {"mirrors", "change_mirrors"}
# Python copies each buffer anyway, so one form of read and of write is enough.
NOT_IN_PYTHON = SHORTHANDS | {"read_vectored_at", "write_at", "write_vectored_at"}


def read(*patterns):
    paths = sorted(path for pattern in patterns for path in ROOT.glob(pattern))
    return "\n".join(path.read_text() for path in paths)


def code(pattern):
    return re.sub(r"^ *//.*\n", "", read(pattern), flags=re.M)


def find(pattern, text):
    """All matches. None means that this script no longer understands the sources."""
    return re.findall(pattern, text, re.M | re.S) or sys.exit(f"nothing matches {pattern}")


BLOCKING = code("client-sdk/rust/src/blocking.rs")
RUST = code("client-sdk/rust/src/**/*.rs").replace(BLOCKING, "")
RUST = re.sub(r"#\[doc\(hidden\)\]\s+pub", "", RUST)
C = code("bindings/c/src/*.rs")
NATIVE = code("bindings/python/src/lib.rs")
PYTHON = read("bindings/python/ogee/*.py")
CALLS = read("bindings/python/ogee/_calls.py")
problems = []


def need(pattern, text, problem):
    if not re.search(pattern, text):
        problems.append(problem)


def paragraphs_with(word, text):
    return "\n".join(part for part in text.split("\n\n") if word in part)


def check_calls():
    for owner, body in find(r"^impl (Client|Volume) \{(.*?)^\}", RUST):
        for name in re.findall(r"pub (?:async |const )?fn (\w+)", body):
            lacks = f"lacks {owner}::{name}"
            need(rf" {name}\(", BLOCKING, f"blocking.rs {lacks}")
            if name not in SHORTHANDS:
                need(rf"[.:]{name}\(", C, f"C {lacks}")
            if name not in NOT_IN_PYTHON:
                need(rf"\b{name}\(", NATIVE, f"Python's native part {lacks}")
                if owner == "Client":
                    need(rf'"{name}"|\.{name}\(', PYTHON, f"Python {lacks}")


def check_options():
    for owner, body in find(r"^impl (\w+) \{(.*?)^\}", RUST):
        for name in re.findall(r"pub (?:const )?fn (\w+)[^(]*\(\s*mut self", body):
            for language, text in ("C", C), ("Python", NATIVE):
                users = paragraphs_with(f"{owner}::new()", text)
                need(rf"\.{name}\(", users, f"{language} lacks {owner}::{name}")
    for owner, body in find(r"^pub enum (Access|MirrorAction|TrashKind) \{(.*?)^\}", RUST):
        for name in find(r"(\w+),", body):
            word = re.sub(r"\B([A-Z])", r"-\1", name).lower()
            need(f"{owner}::{name}", C, f"C lacks {owner}::{name}")
            need(f'{owner}::{name}|"{word}"', NATIVE + PYTHON, f"Python lacks {owner}::{name}")


def check_fields():
    """C's results have all fields as JSON, and the compiler checks the structs that C fills."""
    classes = dict(find(r"^class (\w+)(.*?)(?=^\S)", PYTHON))
    for owner, body in find(r"^pub struct (\w+) \{(.*?)^\}", RUST):
        for name in re.findall(r"pub (\w+):", body):
            # Python calls an extent's `len` its `length`.
            if owner in classes and (owner, name) != ("Extent", "len"):
                need(rf"\n    {name}:", classes[owner], f"Python lacks {owner}.{name}")
            elif owner.endswith(("Options", "Changes", "Quota")):
                call = find(rf"(\w+)\([^()]*Json<{owner}>", NATIVE)[0]
                user = paragraphs_with(f'_call("{call}"', CALLS)
                need(rf"\b{name}=", user, f"Python lacks {owner}.{name}")


def check_both_clients_of_python():
    method = r"^    (?:async def |def )?([a-z]\w*)(?=\(\s*self| = _blocking)"
    blocking = find(method, read("bindings/python/ogee/__init__.py").split("class Volume")[1])
    awaited = find(method, read("bindings/python/ogee/aio.py") + CALLS.split("class Client")[1])
    problems.extend(f"only one of ogee and ogee.aio has {it}" for it in {*blocking} ^ {*awaited})
    tests = read("bindings/python/tests/*.py", "bindings/python/examples/*.py")
    for name in blocking:
        need(rf"\.{name}\b", tests, f"no test in Python calls {name}")


def check_c():
    tests = read("bindings/c/tests/*.c", "bindings/c/examples/*.c")
    for name in find(r'extern "C" fn (\w+)', C):
        need(rf"\b{name}\(", tests, f"no test in C calls {name}")
    arguments = " ".join(find(r'extern "C" fn \w+\((.*?)\)', C))
    structs = dict(find(r"^#\[repr\(C\)\]\npub struct (\w+) \{(.*?)^\}", C))
    given = arguments + "".join(body for body in structs.values() if "struct_size" in body)
    for name, body in structs.items():
        if re.search(rf"(\*const |&){name}\b", given):
            need(r"^\s*pub struct_size: usize", body, f"{name} must begin with struct_size")
            if has_padding(find(r": (.*?),", body)):
                problems.append(f"{name} has padding, which a later field cannot use safely")


def has_padding(types):
    offset = 0
    for name in types:
        size = {"bool": 1, "u8": 1, "u16": 2, "u32": 4, "i32": 4, "c_int": 4}.get(name, 8)
        if offset % size:
            return True
        offset += size
    return offset % 8 != 0


for check in check_calls, check_options, check_fields, check_both_clients_of_python, check_c:
    check()
sys.exit("\n".join(sorted(set(problems))) or 0)
