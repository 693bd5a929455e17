package storage

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"testing/fstest"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

// fixedKeys has the keys of every epoch up to its own. Epoch 0 is locked.
type fixedKeys KeySource

func keysOf(epoch uint64) fixedKeys { return fixedKeys{Quorum: "rack", Epoch: epoch, Node: "n1"} }

func (k fixedKeys) Newest() (KeySource, error) {
	if k.Epoch == 0 {
		return KeySource{}, errors.New("1 of 2 shares")
	}
	return KeySource(k), nil
}

func (k fixedKeys) Key(from KeySource, disk string) ([]byte, error) {
	if from.Epoch > k.Epoch {
		return nil, fmt.Errorf("epoch %d is not unlocked", from.Epoch)
	}
	sum := sha256.Sum256(fmt.Append(nil, from, disk))
	return append([]byte("\n\x00"), sum[2:]...), nil // a key is not a line of text
}

func epoch(n uint64) KeySource { return KeySource(keysOf(n)) }

// newVolume formats a file with the key of epoch 1.
func newVolume(t *testing.T, name, id string) *volume {
	if _, err := exec.LookPath("cryptsetup"); err != nil {
		testbed.Missing(t, "needs cryptsetup in PATH; run scripts/packages")
	}
	f, err := os.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.Close() })
	v := &volume{id: id, file: f, keys: keysOf(9), run: runCryptsetup}
	if err := v.format(epoch(1)); err != nil {
		t.Fatal(err)
	}
	return v
}

func (v *volume) expectEpochs(t *testing.T, want ...uint64) {
	t.Helper()
	h, err := v.header("n1")
	if err != nil {
		t.Fatal(err)
	}
	var got []uint64
	for _, n := range h.slots() {
		got = append(got, h.Tokens[n].Epoch)
	}
	if !slices.Equal(got, want) || len(h.Keyslots) != len(want) || len(h.Tokens) != len(want) {
		t.Errorf("want the epochs %v: %+v", want, h)
	}
}

// After an interruption at any step, the next rekey finds a key that works, and leaves one slot.
func TestRekeyInterrupted(t *testing.T) {
	t.Parallel()
	v := newVolume(t, hosttest.SparseFile(t, filepath.Join(t.TempDir(), "disk"), 20<<20), dataID+"a")
	errCut := errors.New("power cut")
	at := uint64(1)
	for steps, done := 2, false; !done; steps++ { // the first step only reads
		left := steps
		v.keys, v.run = keysOf(at+2), func(inputs [][]byte, args ...string) error {
			if left--; left < 0 {
				return errCut
			}
			return runCryptsetup(inputs, args...)
		}
		_, err := v.rekey(epoch(at + 1))
		if done = err == nil; !done && !errors.Is(err, errCut) {
			t.Fatal(err)
		}
		v.run, at = runCryptsetup, at+1+uint64(steps%2) // at times, the quorum moves on meanwhile
		if changed, err := v.rekey(epoch(at)); err != nil || !changed && !done {
			t.Fatalf("after %d steps: changed = %v, %v", steps, changed, err)
		}
		v.expectEpochs(t, at)
	}
	if err := v.withKey(epoch(at-1), "open", v.file.Name(), "--test-passphrase"); err == nil {
		t.Error("the previous key still opens the disk")
	}
	v.run = func(_ [][]byte, args ...string) error { return fmt.Errorf("ran %v", args) }
	for _, n := range []uint64{at, at - 1} {
		if changed, err := v.rekey(epoch(n)); changed || err != nil {
			t.Errorf("from epoch %d to %d: changed = %v, %v", at, n, changed, err)
		}
	}
}

// A power cut can also tear a write of cryptsetup's.
func TestRekeyTornWrites(t *testing.T) {
	t.Parallel()
	v := newVolume(t, hosttest.SparseFile(t, filepath.Join(t.TempDir(), "disk"), 20<<20), dataID+"a")
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	h, err := v.header("n1")
	check(nil, err)
	check(v.addKey(h, epoch(1), epoch(2)))
	const secondSlot = 2*luksHeaderSize + 258048
	check(v.file.WriteAt([]byte("torn"), secondSlot))
	check(v.file.WriteAt([]byte("torn"), luksBinarySize))
	if v.test(1, epoch(2)) == nil {
		t.Fatal("the new slot is not damaged")
	}
	check(v.file.WriteAt([]byte("torn"), luksBinarySize)) // cryptsetup has repaired it
	check(v.rekey(epoch(2)))
	v.expectEpochs(t, 2)
}

// A disk that the agent cannot or must not open stays unchanged.
func TestEncryptedDiskRefuses(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	s := newDiskFixture(t)
	s.m.Run = filepath.Join(s.dir, "run")
	device := s.newDisk("a")
	s.plug(device, "a")
	d := s.declaredDisk("a", "a", "ext4")
	d.Encrypted = true
	t.Cleanup(func() { setImmutable(d.Path, false) })
	refused := func(what string, keys DiskKeys, want string) {
		t.Helper()
		before := s.fingerprint(device)
		s.m.Keys = keys
		s.expect(what, s.put(d), want)
		s.m.RekeyDisks(&resource.Declaration{Resources: []resource.Resource{{Disk: d}}}, &resource.Report{})
		if s.fingerprint(device) != before {
			t.Errorf("%s: the disk was written to", what)
		}
	}
	refused("no member", nil, "locked: only the running agent")
	refused("no key", keysOf(0), "locked: 1 of 2 shares")

	v := newVolume(t, device, dataID+"b")
	refused("another disk's volume", keysOf(2), "it contains luks 'muster:"+dataID+"b'")
	v.id = d.ID
	if err := v.format(epoch(3)); err != nil {
		t.Fatal(err)
	}
	if got := s.m.DiskKeySources([]resource.DataDisk{*d})[d.ID]; got != epoch(3) {
		t.Errorf("the disk's key is from %+v", got)
	}
	refused("a later epoch", keysOf(2), "locked: epoch 3 is not unlocked")
	refused("another node", fixedKeys{Quorum: "rack", Epoch: 4, Node: "n2"}, `encrypted for node "n1", and this is node n2`)
	d.Encrypted = false
	refused("declared without encryption", keysOf(4), "it contains luks 'muster:"+d.ID+"'")

	if err := exec.Command("mkfs.ext4", "-qF", "-U", d.ID, device).Run(); err != nil {
		t.Fatal(err)
	}
	d.Encrypted = true
	refused("not encrypted", keysOf(4), "neither blank nor encrypted with ID "+d.ID+": it contains ext4")
	d.Encrypted = false
	s.expect("not encrypted", s.put(d), "mounted")
	d.Encrypted = true
	s.expect("mounted without encryption", s.put(d), "cannot be encrypted in place")
	if err := unix.Unmount(d.Path, 0); err != nil {
		t.Fatal(err)
	}
	over := *d
	over.Path = s.dir
	s.expect("over the state", s.put(&over), "would hide the agent's state")
}

func TestEncryptedDiskCountsAsMounted(t *testing.T) {
	files := func(all map[string]string) fs.FS {
		m := fstest.MapFS{}
		for name, text := range all {
			m[name] = &fstest.MapFile{Data: []byte(text)}
		}
		return m
	}
	m := &DataDisks{System: &hardware.System{Dev: "/dev",
		Sys: files(map[string]string{"block/vda/device/x": "", "block/vda/size": "8", "block/vda/holders/dm-0": "",
			"block/dm-0/dev": "253:0", "block/dm-0/dm/name": "muster-1", "block/dm-0/dm/uuid": "CRYPT-LUKS2-1"}),
		Proc: files(map[string]string{"self/mountinfo": "1 1 0:40 / /srv/d rw - btrfs /dev/mapper/muster-1 rw\n2 1 8:0 / /srv/d/plain rw - xfs /dev/sda rw\n"})}}
	if disks, err := hardware.ReadDisks(m.Sys, m.Proc, m.Dev); err != nil || len(disks) != 1 || !slices.Equal(disks[0].Contents, []api.Content{{Kind: "mounted", Name: "/srv/d"}}) {
		t.Errorf("%+v, %v", disks, err)
	}
	for dir, encrypted := range map[string]bool{"/srv/d/x": true, "/srv/d/plain/x": false, "/srv": false} {
		if err := m.checkNotEncrypted(dir); (err != nil) != encrypted {
			t.Errorf("%s: %v", dir, err)
		}
	}
}
