package vm

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/api/resource"
	"muster.internal/internal/testbed"
)

func TestReadKeyring(t *testing.T) {
	const one = "[client.rbd-1]\n\tkey = a2V5cw==\n\tcaps mon = \"profile rbd pool=rbd\"\n"
	for text, want := range map[string]string{one: "rbd-1 keys", one + one: " ", "a2V5cw==\n": " ", "[client.a:conf=/x]\nkey = a2V5cw==": " "} {
		path := filepath.Join(t.TempDir(), "keyring")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if user, key, err := readKeyring(path); user+" "+string(key) != want || (err != nil) != (want == " ") {
			t.Errorf("%q: got %q, %q, %v", text, user, key, err)
		}
	}
}

func TestProvideDisk(t *testing.T) {
	testbed.Program(t, "qemu-img")
	images, directory := t.TempDir(), t.TempDir()
	create := exec.Command("sh", "-ec", `echo secret >secret; truncate -s 1M secret; echo content >raw; truncate -s 1M raw; gzip <raw >gzip
		qemu-img convert -O qcow2 raw qcow2; qemu-img create -f qcow2 large 3M
		qemu-img create -f qcow2 -b $PWD/secret -F raw backed; qemu-img create -f qcow2 -o data_file=$PWD/data external 1M`)
	create.Dir = images
	if out, err := create.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	h := NewHost(t.TempDir(), func(_ context.Context, w io.Writer, url, _ string) error {
		image, err := os.ReadFile(filepath.Join(images, url))
		w.Write(image)
		return err
	})
	for image, want := range map[string]string{"raw": "", "qcow2": "", "backed": "backing file", "external": "data file", "large": "needs 3 MiB", "gzip": "gzip file"} {
		d := resource.VMDisk{Name: image, SizeMiB: 2, URL: image}
		_, err := h.provideDisk(t.Context(), directory, d, false)
		if (err == nil) != (want == "") || !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %q", image, err, want)
		}
		if err == nil && exec.Command("qemu-img", "compare", filepath.Join(images, "raw"), diskFile(directory, d)).Run() != nil {
			t.Errorf("%s: the disk lacks the image's content", image)
		}
	}
	if files, _ := os.ReadDir(directory); len(files) != 2 {
		t.Errorf("the directory has %v", files)
	}
	if info, err := os.Stat(filepath.Join(directory, "raw.qcow2")); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the disk is %v: %v", info, err)
	}
	for d, want := range map[resource.VMDisk]string{
		{Name: "raw", SizeMiB: 2, URL: "missing"}: "false <nil>", {Name: "raw", SizeMiB: 3}: "true <nil>",
		{Name: "raw", SizeMiB: 1}: "cannot shrink", {Name: "lost", SizeMiB: 1}: "has run before",
	} {
		if got := fmt.Sprint(h.provideDisk(t.Context(), directory, d, true)); !strings.Contains(got, want) {
			t.Errorf("%+v: got %s, want %s", d, got, want)
		}
	}
}

func TestDeleteCopyKeepsDisksThatDidNotMigrate(t *testing.T) {
	directory := t.TempDir()
	for _, name := range []string{"root.qcow2", "detached.qcow2", seedFile} {
		if err := os.WriteFile(filepath.Join(directory, name), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	err := deleteCopy(&resource.VM{Disks: []resource.VMDisk{{Name: "root"}}}, directory)
	if left, _ := os.ReadDir(directory); err != nil || len(left) != 1 || left[0].Name() != "detached.qcow2" {
		t.Errorf("left %v: %v", left, err)
	}
}

func TestMarkerHasNoPassword(t *testing.T) {
	var r record
	r.define(&resource.VM{Name: "web", Disks: []resource.VMDisk{{Name: "root", URL: "https://user:planted@example.net/"}}})
	text := newMarker(layout{VM: r.VM, Directory: "/srv/<a>"})
	if l, err := parseMarker(text); err != nil || l.VM.Name != "web" || l.Directory != "/srv/<a>" || strings.Contains(text, "planted") {
		t.Errorf("%s is read as %+v: %v", text, l, err)
	}
}
