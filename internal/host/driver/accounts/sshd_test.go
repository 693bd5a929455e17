package accounts

import (
	"os"
	"strings"
	"testing"

	"muster.internal/api/resource"
)

func TestKeysThatSSHDDoesNotRead(t *testing.T) {
	u := &localUser{name: "alice", home: t.TempDir()}
	if err := os.WriteFile(u.home+"/alice.keys", []byte("a key"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		setting        string
		hasKeys, fails bool
	}{
		{".ssh/authorized_keys .ssh/authorized_keys2", true, false},
		{"/etc/keys/%u %h/.ssh/authorized_keys", true, false},
		{".ssh/authorized_keys2", true, true},
		{".ssh/authorized_keys2", false, false},
		{"%h/%u.keys", false, true},
	} {
		files := u.keysFiles("port 22\nauthorizedkeysfile " + c.setting + "\n")
		if err := u.checkKeysAreRead(files, c.hasKeys); (err != nil) != c.fails {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

func TestSSHDIsAskedOnlyIfKeysMayHaveMoved(t *testing.T) {
	d := &Driver{sshdDir: t.TempDir()}
	for config, want := range map[string]bool{
		"#AuthorizedKeysFile none\n":                           false,
		"AuthorizedKeysFile\t.ssh/authorized_keys\n":           false,
		"Match User alice\n AuthorizedKeysFile /etc/keys/%u\n": true,
	} {
		if err := os.WriteFile(d.sshdDir+"/sshd_config", []byte(config), 0o600); err != nil {
			t.Fatal(err)
		}
		if got := d.mayMoveKeys(); got != want {
			t.Errorf("%q: got %t", config, got)
		}
	}
}

func TestRevokedKeyInAnotherFile(t *testing.T) {
	const (
		key   = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f"
		other = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4g"
	)
	for name, c := range map[string]struct{ managed, second, linkTo, wantError string }{
		"with another comment":            {second: other + "\n" + key + " old@laptop", wantError: "remove line 2"},
		"with options":                    {second: "no-pty " + key, wantError: "remove line 1"},
		"granted only with options":       {managed: "no-pty " + key, second: key, wantError: "remove line 1"},
		"with the options of its grant":   {managed: "no-pty " + key, second: "no-pty " + key},
		"granted again":                   {managed: key, second: key},
		"commented out":                   {second: "# " + key},
		"a key that was never declared":   {second: other},
		"a link to the managed file":      {managed: other, linkTo: keysName},
		"a link that the agent must skip": {linkTo: "/etc/passwd", wantError: "cannot check"},
	} {
		t.Run(name, func(t *testing.T) {
			u := &localUser{name: "alice", home: t.TempDir(), uid: os.Getuid(), gid: os.Getgid()}
			if err := u.writeKeys(c.managed + "\n"); err != nil {
				t.Fatal(err)
			}
			second := u.keysPath() + "2"
			var err error
			if c.linkTo != "" {
				err = os.Symlink(c.linkTo, second)
			} else {
				err = os.WriteFile(second, []byte(c.second), 0o600)
			}
			if err != nil {
				t.Fatal(err)
			}
			got := ""
			if err := u.checkRevokedKeys([]string{u.keysPath(), second}, map[string]bool{resource.KeyIdentity(key): true}); err != nil {
				got = err.Error()
			}
			if (got == "") != (c.wantError == "") || !strings.Contains(got, c.wantError) {
				t.Errorf("got the error %q, want %q", got, c.wantError)
			}
		})
	}
}
