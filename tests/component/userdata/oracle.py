"""Generates variants of user data in every format, and prints cloud-init's verdict on each as a line of JSON.

The parts go through cloud-init's own handlers. Nothing is run, fetched or written outside a temporary directory.
"""
import base64
import gzip
import json
import logging
import pathlib
import tempfile
import textwrap

from cloudinit import handlers, helpers, subp, user_data, util
from cloudinit.handlers import boot_hook, cloud_config, jinja_template, shell_script, shell_script_by_frequency

CONFIG = """#cloud-config
users: [default, {name: ann, shell: "/bin/sh"}]
base: &base
  owner: 'root' # all files
write_files:
- <<: *base
  content: |
    a: b
     c
runcmd:
  - [su, -, ann]
  - touch /ok
"""
VALUES = r"""
!Secret123 ; pa!ss ; *x ; &x ; &x y ; @x ; `x` ; %x ; = ; << ; - ; ? ; a: b ; a:b ; a: ; a #b ; a#b
{{ a }} ; {a} ; ${a}
[a ; a] ; "a" b ; 'it's' ; 'it''s' ; "\d" ; "\/" ; "\x41\e" ; "C:\Users" ; http://a/?b=c ; http://a:80/ ; 2026-02-30
2026-02-28 ; 2026-01-01 25:00:00 ; 0000-00-00 ; 08 ; 1:30 ; !!str 1 ; !!int x ; !!int 1 ; !!bool maybe ; !!binary aGk=
!!binary aGk ; !!set {a} ; !!python/unicode a ; !!python/tuple [a] ; !Ref [a] ; ! a ; [!a, b] ; [!, -f] ; {a:[b]} ; [a:]
{"a":1} ; [a, ] ; [, a] ; [a b] ; > ; |x ; >a ; ['a !', b] ; [hi!, "a: b"] ; é ; “a” ; 😀 ; --- ; ... ; [[ -f a ]] && b
"""
INSERTS = ["\t", " ", "\n", ":", ": ", "- ", "#", " #", '"', "'", "[", "}", ",", "?", "!x", "*", "\\", "\xa0", "\x1b"]
OTHERS = [
    "#!/bin/sh\necho é\n", "#!/bin/sh\n\0", "#cloud-boothook\ntrue\n", "#include\n", "# cloud-config\na: 1\n",
    "#Cloud-Config\na: 1", "---\n#cloud-config\na: 1\n", "#cloud-config\na: |\n  \tb", "#cloud-config\na: 1\n---\n",
    "#cloud-config\na: 1\n...\n", "#cloud-config\na: &x 1\nb: &x 2\n", "#cloud-config\na: [\nb\n]\nc: \"d\ne\"\n",
    "#cloud-config\na: 1\na: 2\n", "#cloud-config\na: |\n  MIME-Version: 1.0\n", "#cloud-config\n<<: 1\n",
    '#cloud-config-jsonp\n[{"op": "add", "path": "/a", "value": 1}]', '#cloud-config-jsonp\n[{"op": "add"}]',
    "#cloud-config-jsonp\n[{'op': 'add'}]", "#cloud-config-archive\n- type: text/x-shell\n  content: a\n",
    "#cloud-config-archive\n- content: {a: b}\n", "#cloud-config-archive\na: b\n", "#cloud-config-archive\n- 'a: b'\n",
    "## template: jinja2\n#cloud-config\na: 1\n", "## template: jinja\na: 1\n", '{"ignition": {}}', "a: 1\n",
]
TEMPLATES = [
    "#cloud-config\na: {{ v1.name }}\n", "#cloud-config\na: {{ v1.name }}: b\n", "#cloud-config\na: {{ v1.name\n",
    "#cloud-config\n{% if v1 %}\na: 1\n", "#cloud-config\na: [\n{% for i in range(2) %}{{ i }},{% endfor %}\n]\n",
    "#!/bin/sh\necho ${#a}\n", "#!/bin/sh\ndocker ps --format {{.Names}}\n", "#!/bin/sh\n{% raw %}${#a}{% endraw %}\n",
    "{% set a = [] %}\n{% do a.append(1) %}\n#cloud-config\na: {{ '%d' % a[0] ~ v1.name.split('.')[::-1] | join }}\n",
    "#cloud-config\n{% macro m(a=1) -%}{{ a }}{%- endmacro %}\na: {{ m() if v1 is defined else None }}\n",
]


def mime(content, kind="text/cloud-config", extra="\n", version="MIME-Version: 1.0\n", end="--B--\n"):
    return f'Content-Type: multipart/mixed; boundary="B"\n{version}\n--B\nContent-Type: {kind}\n{extra}{content}\n{end}'


def encoded(data, kind):
    return mime(base64.encodebytes(data).decode(), kind, "Content-Transfer-Encoding: base64\n\n")


def variants():
    values = [value for line in VALUES.strip().split("\n") for value in line.split(" ; ")]
    places = ["a: %s\n", "a:\n- %s\n", "a: [b, %s, c]\n", "a: |\n  %s\n"]
    configs = ["#cloud-config\n" + place % value for value in values for place in places]
    yield from configs
    for text in configs[::4] + OTHERS + ["## template: jinja\n" + template for template in TEMPLATES]:
        yield from (text, gzip.compress(text.encode()), mime(text, "text/plain"), encoded(text.encode(), "text/plain"))
        yield "#cloud-config-archive\n- content: |\n" + textwrap.indent(text, "    ")
    for text in [CONFIG, CONFIG + "a: b: c\n"]:
        yield from (mime(text, extra=""), mime(text, version=""), mime(text, end=""), "From nobody\n" + mime(text))
        yield from (mime(text, name) for name in ["text/x-shellscript", "text/yml", "text/jinja2", "Text/Cloud-Config"])
        yield from (mime(text).replace('"B"', '"C"'), encoded(gzip.compress(text.encode()), "application/x-gzip"))
        yield from (gzip.compress(text.encode())[:-9], "MIME-Version: 1.0\nContent-Type: text/cloud-config\n\n" + text)
    for at in range(len("#cloud-config"), len(CONFIG)):
        yield from (CONFIG[:at] + insert + CONFIG[at:] for insert in INSERTS)
        yield CONFIG[:at] + CONFIG[at + 1:]


class Warnings(logging.Handler):
    def __init__(self):
        super().__init__(logging.WARNING)
        self.seen = []

    def emit(self, record):
        self.seen.append(record.getMessage())


def consume(data, paths):
    config, script = cloud_config.CloudConfigPartHandler(paths), shell_script.ShellScriptPartHandler(paths)
    registry = helpers.ContentHandlers()
    for handler in [
        config, script, boot_hook.BootHookPartHandler(paths, None),
        shell_script_by_frequency.ShellScriptByFreqPartHandler("always", paths),
        jinja_template.JinjaTemplatePartHandler(paths, sub_handlers=[config, script]),
    ]:
        registry.register(handler)
    parts = user_data.UserDataProcessor(paths).process(data)
    if not parts.get_payload() and b"#cloud-config\n" in data:
        raise ValueError("cloud-init found no part")
    if b"MIME-Version:" in data:
        payloads = b"".join(part.get_payload(decode=True) for part in parts.get_payload())
        if any(character.encode() not in payloads for character in data.decode() if not character.isascii()):
            raise ValueError("cloud-init changed a character")
    context = {"handlers": registry, "data": None, "frequency": "always", "excluded": []}
    handlers.walk(parts, handlers.walker_callback, context)


def main(directory):
    subp.subp = user_data.UserDataProcessor._do_include = lambda *_, **__: None
    util.write_file = lambda _, content, *__: util.encode_text(content)
    paths = helpers.Paths({"cloud_dir": directory, "run_dir": directory})
    paths.get_ipath = paths.get_ipath_cur
    pathlib.Path(paths.get_runpath("instance_data_sensitive")).write_text('{"v1": {"name": "web"}}')
    warnings = Warnings()
    logging.getLogger().addHandler(warnings)
    for data in map(util.encode_text, variants()):
        warnings.seen = []
        try:
            consume(data, paths)
        except Exception as error:
            warnings.seen.append(repr(error))
        print(json.dumps([base64.b64encode(data).decode(), warnings.seen]))


with tempfile.TemporaryDirectory() as scratch:
    main(scratch)
