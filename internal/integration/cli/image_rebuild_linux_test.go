package cli_test

import (
	"maps"
	"os/exec"
	"path/filepath"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/testbed"
)

// TestRebuildForReal builds an image from Debian's release alone, and rebuilds it with the security archive.
func TestRebuildForReal(t *testing.T) {
	testbed.Part(t, "images")
	f := clitest.Start(t, 0)
	host, dir := filepath.Join(f.Dir, "host"), filepath.Join(f.Dir, "image")
	build := exec.Command("go", "build", "-o", host, f.WriteFile("main.go", "package main\n\nfunc main() {}\n"))
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	tools := " --host " + host + " --cache " + filepath.Join(f.Dir, "cache")
	f.Succeed("image build " + dir + " --name small --initrd-only --kernel cloud --zfs none --security-mirror none" + tools)
	f.Succeed("image add " + dir)
	f.Succeed("image rebuild small"+tools, "image small is unchanged")

	old, err := f.Client().Image(t.Context(), "small")
	if err != nil {
		t.Fatal(err)
	}
	old.Digest, old.Build.SecurityMirror = "", ""
	if _, err := f.Client().AddImage(t.Context(), old, true); err != nil {
		t.Fatal(err)
	}
	f.Succeed("boot policy set --enrollment-image small")
	f.Succeed("image rebuild small"+tools, "muster boot policy set --enrollment-image small")
	built, err := f.Client().Image(t.Context(), "small")
	if err != nil {
		t.Fatal(err)
	}
	if was, is := old.Variants[0].Packages, built.Variants[0].Packages; maps.Equal(was, is) || is[api.KernelPackage] == "" {
		t.Errorf("the packages were %v, and are %v", was, is)
	}
}
