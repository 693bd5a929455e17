package cli_test

import (
	"crypto/sha256"
	"crypto/sha512"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api/module"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/shipped"
)

const testKey = `ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f ada: "#1"`

func parseModule(t *testing.T, text string) *module.Module {
	t.Helper()
	m, err := module.ParseDraft("output", []byte(text))
	if err != nil {
		t.Fatalf("%v\n%s", err, text)
	}
	return &m
}

// It is not parallel, because it makes the default HTTP client trust its server.
func TestModuleInit(t *testing.T) {
	f := &clitest.Fleet{T: t, Dir: t.TempDir()} // no control plane is needed
	if m := parseModule(t, f.Succeed("module init a")); !m.Place.EachNode {
		t.Errorf("place = %v", m.Place)
	}
	for flags, want := range map[string]bool{"": false, "--port 80": false, "--data /data": true} {
		if m := parseModule(t, f.Succeed("module init a --container x "+flags)); m.HoldsData() != want {
			t.Errorf("with %q, HoldsData = %t", flags, !want)
		}
	}

	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/image" {
			w.WriteHeader(http.StatusNotFound)
		}
		io.WriteString(w, "disk")
	}))
	defer server.Close()
	defer func(c *http.Client) { http.DefaultClient = c }(http.DefaultClient)
	http.DefaultClient = server.Client()
	vm, sum := "module init a --vm "+server.URL, fmt.Sprintf("%x", sha256.Sum256([]byte("disk")))
	for _, rest := range []string{"/image", fmt.Sprintf("/image --checksum %x", sha512.Sum512([]byte("disk"))), "/not-downloaded --checksum " + sum} {
		m := parseModule(t, f.Succeed(vm+rest+" --memory 4G --disk-size 1.5GiB --ssh-key "+f.WriteFile("key.pub", testKey)))
		if g := m.Guest(); g.MemoryMiB != 4096 || g.Disks[0].SizeMiB != 1536 || g.Disks[0].SHA256 != sum {
			t.Errorf("%s: %+v", rest, g)
		}
		if got, want := m.Resources[1].File.Content, fmt.Sprintf("#cloud-config\nssh_authorized_keys:\n- %q\n", testKey); got != want {
			t.Errorf("user data = %q, want %q", got, want)
		}
	}
	f.Succeed(vm+"/image", "nobody can log in", "pinned the image .* "+sum)

	for command, want := range map[string]string{
		vm + "/missing": "answered 404",
		vm + "/absent":  "hash as --checksum",
		vm + "/image --checksum " + strings.Repeat("0", 128): "its checksum is",
		vm + "/image --memory 2048":                          "with a unit",
		"module init a --vm http://192.0.2.1/image":          "use https, or give",
		"module init a --vm https://u:p@192.0.2.1/image":     "contains credentials",
		"module init a --vm image.qcow2":                     "must be an http or https URL",
		"module init a --data /data":                         "--data requires --container",
		"module init a --container x --data data":            "must be a clean absolute path",
		"module init A": "invalid name",
	} {
		if code, stdout, stderr := f.Run("", command); code == cmdutil.ExitOK || stdout != "" || !strings.Contains(stderr, want) {
			t.Errorf("%s: exit code %d, want an error with %q\n%s%s", command, code, want, stdout, stderr)
		}
	}
}

func TestShownModulesCanBeAdded(t *testing.T) {
	t.Parallel()
	f := clitest.Start(t, 0)
	f.Succeed("module ls --shipped -o name", `(?m)^chrony\n[a-z]`)
	f.Succeed("module ls --shipped -o csv", `^NAME,DESCRIPTION\n`, `\nchrony,`)
	for _, s := range shipped.All() {
		want, err := s.Parse()
		if err != nil {
			t.Fatal(err)
		}
		shown := f.Succeed("module show --shipped " + s.Name)
		f.Expect(cmdutil.ExitOK, shown, "module add --store-only -")
		for _, text := range []string{shown, f.Succeed("module show " + s.Name)} {
			if got := parseModule(t, text); !got.Equal(&want) {
				a, _ := json.Marshal(want)
				b, _ := json.Marshal(got)
				t.Errorf("%s changed:\n%s", s.Name, cmp.Diff(string(a), string(b)))
			}
		}
	}
	shown := f.Succeed("module show hello")
	f.Expect(cmdutil.ExitOK, shown, "module add --store-only -", "no changes")
	f.Expect(cmdutil.ExitOK, shown+"generate_secrets: []\nconfirm: 2m\n", "module add --store-only -", "version 2")
}

// Errors get their lines also if the control plane finds them, or the file is the output of a command.
func TestErrorsAreLocated(t *testing.T) {
	t.Parallel()
	f := clitest.Start(t, 0)
	f.Expect(cmdutil.ExitUsage, "module: a\nplace: {each_node: true}\nresources:\n- file:\n    path: /a\n    content: x\n    secret: true\n",
		"module add -", `standard input:6: resources\[0\].file.content: .*literal secret`)
	f.Expect(cmdutil.ExitUsage, "added_at: now\ndocument:\n  module: a\n  place: {replicas: 0}\n",
		"module add -", `standard input:4: document.place: asks for no placements`)
	f.Expect(cmdutil.ExitUsage, "node_id: n\nown:\n  declaration:\n    resources:\n    - fiel: {}\n",
		"machine config set n -", `standard input:5: own.declaration.resources\[0\].fiel: unknown field; did you mean "file"`)
}

// TestFirstModuleHowTo runs the console blocks of the guide, whose output must match exactly.
func TestFirstModuleHowTo(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 1)
	blocks := clitest.ReadPage(t, "how-to/deploy-a-module.md").Blocks("console")
	for _, step := range strings.Split("\n"+strings.Join(blocks, ""), "\n$ ")[1:] {
		command, want, _ := strings.Cut(step, "\n")
		if diff := cmp.Diff(strings.TrimSpace(want), strings.TrimSpace(f.Shell(command+" || true"))); diff != "" {
			t.Errorf("%s (-documented +actual):\n%s", command, diff)
		}
	}
	f.Eventually("module placements", "notes-1 .* healthy")
	f.Expect(cmdutil.ExitFailed, "", "module rm notes --yes", "--abandon-data")
}

// The help's example takes over a file that exists. Without that, --wait gives the agent's reason at once.
func TestWaitEndsWhenResourceIsKept(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 1)
	example := regexp.MustCompile(`(?s)  module: motd.*?\n\n`).FindString(clitest.Command(t, "module add").Long)
	example = strings.Replace(example, "/etc/motd", "/etc/debian_version", 1) + "  rollout: {min_healthy: 0s, deadline: 1h}\n"
	f.Expect(cmdutil.ExitFailed, regexp.MustCompile(`.*(adopt|resolve):.*`).ReplaceAllString(example, ""), "module add -"+clitest.Wait,
		`on web1.*: file:/etc/debian_version is kept: this file already existed .* set "adopt": true and "resolve": "take"`)
	f.Eventually("rollout ls", "motd .*halted") // long before its deadline
	f.Expect(cmdutil.ExitOK, example, "module add -"+clitest.Wait)
}
