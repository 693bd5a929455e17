"""Renders the templates in a JSON list on standard input with Jinja2, as Ansible's template module does."""
import json
import sys

from ansible.parsing.dataloader import DataLoader
from ansible.template import Templar

loader = DataLoader()
variables_file, directory = sys.argv[1:]
results = []
for source in json.load(sys.stdin):
    templar = Templar(loader, variables=loader.load_from_file(variables_file))
    with templar.set_temporary_context(searchpath=[directory]):
        results.append(templar.do_template(source, preserve_trailing_newlines=True, escape_backslashes=False))
json.dump(results, sys.stdout)
