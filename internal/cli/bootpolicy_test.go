package cli

import (
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"muster.internal/api"
)

func TestPolicySSHKeys(t *testing.T) {
	const (
		ada            = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIIS63ebfnCFJChgQyK0mc3lgdo7s0Z5ItsjMdMX7tH/z ada@laptop"
		adaFingerprint = "SHA256:ZcVGzXtCQc+D9PAS+sTokuERR4RV7bBm52QfN9do75U" // from ssh-keygen -l
		bob            = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAILtWH7vJh1NsY24k/LAS2rFghvP/hIcwqCShq9+V7pgl bob@laptop"
	)
	t.Parallel()
	f := newTestFleet(t, 1)
	f.expect(exitOK, "# the team\r\n"+ada+"\r\n\n"+bob, "policy set --ssh-key -", "SSH key +"+regexp.QuoteMeta(adaFingerprint)+" ada@laptop", "bob@laptop")
	f.expect(exitOK, ada, "policy set --ssh-key -") // adding a key again is harmless
	f.expect(exitUsage, "-----BEGIN OPENSSH PRIVATE KEY-----\n", "policy set --ssh-key -", "contains a private key")
	f.expect(exitUsage, "ssh-rsa nonsense", "policy set --ssh-key -", "not an OpenSSH public key")
	for _, pasted := range []string{ada, "-----BEGIN OPENSSH PRIVATE KEY-----\nAAAAC3\n"} {
		f.vars["PASTED"] = pasted
		if out := f.shell(`muster policy set --ssh-key "$PASTED" 2>&1 || true`); !strings.Contains(out, ".pub file") || strings.Contains(out, "AAAAC3") {
			t.Errorf("a key in place of its file: %s", out)
		}
	}
	f.expect(exitNotFound, "", "policy set --rm-ssh-key eve@laptop")
	f.succeed("audit ls -o json", "ada@laptop")

	dir := filepath.Join(f.dir, "exported")
	f.succeed("export --dir " + dir)
	file := filepath.Join(dir, "boot-policy.yaml")
	exported, err := os.ReadFile(file)
	if err != nil || !strings.Contains(string(exported), ada) {
		t.Fatalf("exported policy: %v\n%s", err, exported)
	}

	// A full key may change everything in the policy but its SSH keys.
	var key struct{ Secret string }
	if err := json.Unmarshal([]byte(f.succeed("key create --scope full -o json")), &key); err != nil {
		t.Fatal(err)
	}
	admin := f.vars["MUSTER_KEY"]
	f.vars["MUSTER_KEY"] = key.Secret
	f.succeed("policy set --answer-only-pxe=false", "ada@laptop")
	f.succeed("apply -f " + file + " --yes")
	f.expect(exitForbidden, "", "policy set --rm-ssh-key bob@laptop", "only an admin operator")
	f.writeFile("exported/boot-policy.yaml", strings.Replace(string(exported), "bob@laptop", "bob@desk", 1))
	f.expect(exitForbidden, "", "apply -f "+file+" --yes", "only an admin operator")
	f.vars["MUSTER_KEY"] = admin
	f.succeed("apply -f " + file + " --yes")

	var p api.BootPolicy
	if err := json.Unmarshal([]byte(f.succeed("policy set --rm-ssh-key "+adaFingerprint+" -o json")), &p); err != nil || len(p.SSHKeys) != 1 || !strings.HasSuffix(p.SSHKeys[0], " bob@desk") {
		t.Errorf("remaining keys: %q, %v", p.SSHKeys, err)
	}
}

func TestRemovedNodeKeepsItsImage(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 1)
	f.addNode("SIM00001", "web1")
	f.succeed("boot set SIM00001 --image simulated-2")
	f.succeed("node graceful-remove SIM00001 --yes")
	f.eventually("boot ls", "decommissioned")
	f.succeed("boot ls -o json", `"name": "simulated-2"`)
}
