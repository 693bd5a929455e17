package host

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/api/resource"
)

// oneBundle is a small bundle with a source file next to it.
const oneBundle = `
resources:
- directory: {path: DIR/etc, OWNED}
- file: {path: DIR/etc/motd, source: files/motd, OWNED}
- file: {path: DIR/etc/where, template: "{{ address }}", OWNED}
- action: {name: once, command: [sh, -c, "echo ran >> DIR/ran"], unless: [test, -e, DIR/ran]}
`

func (b *testHost) write(name, text string) {
	b.t.Helper()
	name = filepath.Join(b.dir, name)
	if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
		b.t.Fatal(err)
	}
	if err := os.WriteFile(name, []byte(text), 0o644); err != nil {
		b.t.Fatal(err)
	}
}

// A machine without a control plane applies its bundle, repeatably, and prints its
// progress.
func TestReconcileAppliesBundle(t *testing.T) {
	b := newTestHost(t)
	b.write("bundle/one.yaml", b.expand(oneBundle))
	b.write("bundle/other.yaml", "resources: []")
	code, text := b.run("", "reconcile", "--bundle", "DIR/bundle/one.yaml")
	if want := "muster-host: DIR/bundle/one.yaml: file:DIR/etc/motd: source: open DIR/bundle/files/motd: no such file or directory\n"; code != exitFailed || text != want {
		t.Errorf("with a missing source: %d %s", code, text)
	}
	b.write("bundle/files/motd", "from the bundle\n")
	if code, text := b.run("", "reconcile", "--bundle", "DIR/bundle/one.yaml", "--dry-run"); code != 0 || strings.Contains(text, "is up") {
		t.Errorf("%d %s", code, text)
	}
	begun := "muster-host: bootstrapping a control plane from DIR/bundle/one.yaml\nmuster-host: 1 of 4: directory:DIR/etc\nmuster-host: 2 of 4: file:DIR/etc/motd\nmuster-host: 3 of 4: file:DIR/etc/where\nmuster-host: 4 of 4: action:once\n"
	up := "muster-host: the control plane is up. To enroll this machine as a node, run:\n  muster auth token issue | muster-host enroll --token -\n"
	made := "changed  directory:DIR/etc  created\nchanged  file:DIR/etc/motd  created\nchanged  file:DIR/etc/where  created\nchanged  action:once  ran\noutcome: changed (4 changed)\n"
	b.expect("", 0, begun+made+up, "reconcile", "--bundle", "DIR/bundle/one.yaml")
	b.expect("", 0, begun+"outcome: ok (4 ok)\n"+up, "reconcile")
	if text, _ := os.ReadFile(filepath.Join(b.dir, "etc/motd")); string(text) != "from the bundle\n" {
		t.Errorf("the file holds %q", text)
	}
	if text, _ := os.ReadFile(filepath.Join(b.dir, "etc/where")); strings.Trim(string(text), "0123456789abcdef.:") != "" || len(text) == 0 {
		t.Errorf("the address is %q", text)
	}
	b.expect("", exitFailed, "muster-host: already bootstrapping a control plane from DIR/bundle/one.yaml, so cannot switch to DIR/bundle/other.yaml; run muster-host reconcile to continue\n",
		"reconcile", "--bundle", "DIR/bundle/other.yaml")
	b.write("state/credential", "")
	b.expect("", 0, "muster-host: nothing to do: this node has not received a declaration yet. Use `muster-host apply FILE` to apply a file\n", "reconcile")
	b.expect("", exitFailed, "muster-host: this machine is already a node, and bundles are only for machines without a control plane; use `muster-host apply FILE` to apply a file\n",
		"reconcile", "--bundle", "DIR/bundle/one.yaml")
}

// Without a bundle, the error suggests the next step.
func TestReconcileWithoutABundle(t *testing.T) {
	b := newTestHost(t)
	code, text := b.run("", "reconcile", "--bundle", "DIR/none.yaml")
	if code != exitFailed || !strings.Contains(text, "no bundle DIR/none.yaml to bootstrap one from (install the package muster). Run `muster-host enroll` to make it a node") {
		t.Errorf("%d %s", code, text)
	}
}

// The error for an unknown bundle lists the available ones.
func TestReconcileNamesTheBundles(t *testing.T) {
	b := newTestHost(t)
	b.write("bundle/embedded.yaml", "resources: []")
	b.write("bundle/postgresql.yaml", "resources: []")
	code, text := b.run("", "reconcile", "--bundle", "DIR/bundle/postgres.yaml")
	if code != exitFailed || !strings.Contains(text, "no bundle DIR/bundle/postgres.yaml to bootstrap one from (available: embedded, postgresql). ") {
		t.Errorf("%d %s", code, text)
	}
}

// A source is relative to the declaration's file, so it cannot be used with standard
// input.
func TestSourceFromStandardInput(t *testing.T) {
	b := newTestHost(t)
	b.expect("resources: [{file: {path: DIR/x, source: y, OWNED}}]", exitFailed, "muster-host: file:DIR/x: source: cannot resolve a source when the declaration is read from standard input; pass the declaration as a file\n", "apply", "-")
}

// The packaged bundles are valid, and the package contains every file that they refer
// to.
func TestPackagedBundlesAreComplete(t *testing.T) {
	carried, err := os.ReadFile("../../packaging/muster.yaml")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"embedded", "postgresql"} {
		file := "../../packaging/bundle/" + name + ".yaml"
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		d, err := resource.Parse(file, text)
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range d.Resources {
			if r.File != nil && r.File.Source != "" && !strings.Contains(string(carried), "dst: "+bundleDir+"/"+r.File.Source+"\n") {
				t.Errorf("%s: %s has the source %s, which is not in the package", file, r.Ref(), r.File.Source)
			}
		}
		if !strings.Contains(string(carried), "dst: "+bundleDir+"/"+name+".yaml\n") {
			t.Errorf("the package has no %s", file)
		}
	}
}
