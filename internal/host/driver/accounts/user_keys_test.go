package accounts

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/hosttest"
)

// Whatever a user puts in its home, the keys are replaced, nothing blocks, and no file
// outside the home is read or changed.
func TestKeysInHostileHome(t *testing.T) {
	if os.Getuid() != 0 {
		t.Skip("needs root to give files to another user")
	}
	const keys = "ssh-ed25519 AAAA new\n"
	for name, script := range map[string]string{
		"nothing":          ":",
		"link":             "mkdir .ssh; ln -s $outside/authorized_keys .ssh/",
		"linked directory": "ln -s $outside .ssh",
		"file":             "touch .ssh",
		"FIFO directory":   "mkfifo .ssh",
		"FIFO":             "mkdir .ssh; mkfifo .ssh/authorized_keys",
		"huge file":        "mkdir .ssh; truncate -s 1T .ssh/authorized_keys",
		"directory":        "mkdir -p .ssh/authorized_keys/x",
		"hard link":        "mkdir .ssh; chown 4242 .ssh; ln $outside/authorized_keys .ssh/; exit",
		"writable":         "mkdir -m 777 .ssh; printf '" + keys + "' >.ssh/authorized_keys",
	} {
		t.Run(name, func(t *testing.T) {
			u, outside := &localUser{name: "a", home: t.TempDir(), uid: 4242, gid: 4242}, t.TempDir()
			hosttest.Sh(t, fmt.Sprintf("outside=%s; cd %s; chmod 700 .; echo secret >$outside/authorized_keys; chmod 600 $outside/authorized_keys; %s; chown -hR 4242 .", outside, u.home, script))
			if text, _, _ := u.readKeys(); strings.Contains(text, "secret") || u.keysState() == resource.FormatSSHKeys(keys) {
				t.Errorf("read %q as %q", text, u.keysState())
			}
			if err := u.writeKeys(keys); err != nil || u.keysState() != resource.FormatSSHKeys(keys) {
				t.Errorf("state %q, error %v", u.keysState(), err)
			}
			var st unix.Stat_t
			text, _ := os.ReadFile(filepath.Join(outside, keysName))
			if err := unix.Stat(filepath.Join(outside, keysName), &st); err != nil || string(text) != "secret\n" || st.Uid != 0 {
				t.Errorf("the file outside has content %q and owner %d: %v", text, st.Uid, err)
			}
		})
	}
}

func TestRemovalsLeaveOneCopyOfKeys(t *testing.T) {
	u := &localUser{name: "a", home: t.TempDir(), uid: os.Getuid(), gid: os.Getgid()}
	for _, text := range []string{"first", "second"} {
		hosttest.Sh(t, "cd "+u.home+"; mkdir -p .ssh; printf "+text+" >.ssh/authorized_keys")
		if err := u.retireKeys(); err != nil {
			t.Fatal(err)
		}
		left, _ := os.ReadDir(u.sshDir())
		if kept, _ := os.ReadFile(u.sshDir() + "/authorized_keys.muster-removed"); len(left) != 1 || string(kept) != text {
			t.Errorf("got %v, with the keys %q", left, kept)
		}
	}
}

func TestOnlyAllowedKeysAreKept(t *testing.T) {
	if os.Getuid() != 0 {
		t.Skip("needs root to give files to another user")
	}
	if !hosttest.InNamespaces(t, unix.CLONE_NEWNS, func() { hosttest.MakeMountsPrivate(t) }, func() {}) {
		return
	}
	const stays, revoked, added = "ssh-ed25519 AAAA stays\n", "ssh-ed25519 AAAA revoked\n", "ssh-ed25519 AAAA added\n"
	for _, c := range []struct{ name, script, want string }{
		{"file", ":", stays},
		{"link", "mv .ssh/authorized_keys keys; ln -s ../keys .ssh/authorized_keys", ""},
		{"full disk", "cat /dev/zero >large || :", stays},
	} {
		t.Run(c.name, func(t *testing.T) {
			u := &localUser{name: "a", home: t.TempDir(), uid: 4242, gid: 4242}
			if err := unix.Mount("none", u.home, "tmpfs", 0, "size=256k,mode=700,uid=4242"); err != nil {
				t.Skipf("needs to mount a small file system: %v", err)
			}
			t.Cleanup(func() { _ = unix.Unmount(u.home, unix.MNT_DETACH) })
			if err := u.writeKeys(stays + revoked); err != nil {
				t.Fatal(err)
			}
			hosttest.Sh(t, "cd "+u.home+"; "+c.script)
			for _, wantFound := range []bool{true, false} {
				found, err := u.keepOnlyKeys([]string{stays, added})
				if err != nil {
					t.Fatal(err)
				}
				if found != wantFound || u.keysState() != resource.FormatSSHKeys(c.want) {
					t.Errorf("found %t, want %t; the keys are %s, want %q", found, wantFound, u.keysState(), c.want)
				}
			}
		})
	}
}
