package packagetest

import (
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/host/tool"
)

// NewAptRoot sets up Debian's tools with an empty root directory and a local
// repository. It returns the directory, and the environment variables that make the tools use it.
func NewAptRoot(t *testing.T) (root string, environment []string) {
	t.Helper()
	if os.Getuid() != 0 {
		t.Skip("dpkg requires root")
	}
	hosttest.RequirePrograms(t, "apt-get", "dpkg-deb")
	root = t.TempDir()
	dirs := []string{
		"var/lib/dpkg/updates", "var/lib/dpkg/info", "var/lib/apt/lists/partial", "var/cache/apt/archives/partial",
		"var/log/apt", "etc/apt/apt.conf.d", "etc/apt/preferences.d", "repo", "run", "usr", "tmp",
	}
	for _, dir := range dirs {
		if err := os.MkdirAll(filepath.Join(root, dir), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	const status = `Package: dpkg
Status: install ok installed
Architecture: amd64
Version: 1
Maintainer: nobody
Description: sets the native architecture
`
	// apt has no binary cache here, because it would miss a change that keeps a list's size within one second.
	const configuration = `Dir %q;
Dir::Cache::pkgcache "";
Dir::Cache::srcpkgcache "";
Dir::State::status %q;
DPkg::Options:: "--root=%s";
DPkg::Options:: "--force-script-chrootless";
DPkg::Options:: "--log=/dev/null";
DPkg::Options:: "--force-unsafe-io";
APT::Sandbox::User "root";
APT::Architecture "amd64";
Dir::Bin::Methods "/usr/lib/apt/methods";
Dir::Bin::dpkg "/usr/bin/dpkg";
DPkg::Path "%s";
`
	WriteBelow(t, root, map[string]string{
		"var/lib/dpkg/status":  status,
		"etc/apt/sources.list": "deb [trusted=yes] file:" + root + "/repo ./\n",
		"apt.conf":             fmt.Sprintf(configuration, root, root+"/var/lib/dpkg/status", root, tool.Path),
	})
	return root, []string{"APT_CONFIG=" + root + "/apt.conf", "DPKG_ROOT=" + root}
}

// OfferDebs builds packages and replaces the repository's index with them. Each element of controls
// holds the fields of one control file, optionally followed by a postinst script that begins with "#!".
func OfferDebs(t *testing.T, root string, controls ...string) {
	t.Helper()
	index := &strings.Builder{}
	for i, control := range controls {
		tree := t.TempDir()
		control, script, _ := strings.Cut(control, "\n#!")
		control = "Maintainer: nobody <nobody@example.invalid>\nDescription: a test\nArchitecture: all\n" + control + "\n"
		os.MkdirAll(filepath.Join(tree, "DEBIAN"), 0o755)
		os.WriteFile(filepath.Join(tree, "DEBIAN", "control"), []byte(control), 0o644)
		if script != "" {
			os.WriteFile(filepath.Join(tree, "DEBIAN", "postinst"), []byte("#!"+script), 0o755)
		}
		os.MkdirAll(filepath.Join(tree, "etc"), 0o755)
		// Give each package a configuration file, /etc/NAME.conf, whose content is its control file.
		_, name, _ := strings.Cut(control, "Package: ")
		conffile := "/etc/" + strings.Fields(name)[0] + ".conf"
		os.WriteFile(filepath.Join(tree, conffile), []byte(control), 0o644)
		os.WriteFile(filepath.Join(tree, "DEBIAN", "conffiles"), []byte(conffile+"\n"), 0o644)
		deb := filepath.Join(root, "repo", fmt.Sprintf("%d-%x.deb", i, sha256.Sum256([]byte(control)))[:20]+".deb")
		if out, err := exec.Command("dpkg-deb", "-Znone", "--root-owner-group", "-b", tree, deb).CombinedOutput(); err != nil {
			t.Fatalf("%s", out)
		}
		b, err := os.ReadFile(deb)
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(index, "%sFilename: ./%s\nSize: %d\nSHA256: %x\n\n", control, filepath.Base(deb), len(b), sha256.Sum256(b))
	}
	if err := os.WriteFile(filepath.Join(root, "repo", "Packages"), []byte(index.String()), 0o644); err != nil {
		t.Fatal(err)
	}
}
