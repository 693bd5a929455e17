package accounts

import (
	"os"
	"testing"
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
		if err := u.checkKeysSetting("port 22\nauthorizedkeysfile "+c.setting+"\n", c.hasKeys); (err != nil) != c.fails {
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
