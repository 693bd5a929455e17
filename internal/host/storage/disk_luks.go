package storage

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/ondisk"
)

// The layout of a LUKS2 header. A volume has two copies, each a binary part followed by JSON.
const (
	luksBinarySize  = 4096
	luksHeaderSize  = 16 << 10 // the size of one copy in the volumes that muster creates
	luksMaxKeySlots = 32
	luksTokenType   = "muster"

	// The byte offsets of fields in the binary part.
	luksSequenceStart                  = 16
	luksChecksumStart, luksChecksumEnd = 448, 512
)

// cheapKDF selects the fastest key derivation, which is enough for keys that are random.
var cheapKDF = []string{"--pbkdf", "pbkdf2", "--pbkdf-force-iterations", "1000"}

// A luksToken is a LUKS2 token that describes the key in the key slot with the same number. The token is written
// before the slot and removed after the slot, so that every key that muster creates has a token even after a crash.
// For that reason Keyslots stays empty: cryptsetup lets a token refer only to slots that already exist.
type luksToken struct {
	Type     string   `json:"type"`
	Keyslots []string `json:"keyslots"`
	KeySource
	Disk string `json:"disk"`
}

type luksHeader struct {
	Keyslots map[int]struct{}  `json:"keyslots"`
	Tokens   map[int]luksToken `json:"tokens"` // only the tokens that muster wrote for this disk
	// foreignTokens holds the numbers of the other tokens.
	foreignTokens []int
}

// readLUKSHeader reads both copies of a volume's LUKS2 header, and returns the newest that is intact and
// is labeled with the given disk ID. Unlike cryptsetup, which repairs a damaged or outdated copy, it never
// writes to the disk.
func readLUKSHeader(r io.ReaderAt, id string) (*luksHeader, error) {
	sequenceOf := func(header []byte) uint64 { return binary.BigEndian.Uint64(header[luksSequenceStart:]) }
	var newest []byte
	for _, offset := range []int64{0, luksHeaderSize} {
		b := make([]byte, luksHeaderSize)
		if _, err := r.ReadAt(b, offset); err != nil {
			return nil, fmt.Errorf("cannot read its LUKS header: %w", err)
		}
		// The checksum is computed over the header with the checksum field set to zero.
		sum := [sha256.Size]byte(b[luksChecksumStart:])
		clear(b[luksChecksumStart:luksChecksumEnd])
		label := inventory.Printable(b[ondisk.LUKSLabelStart:ondisk.LUKSLabelEnd])
		if sha256.Sum256(b) != sum || label != ondisk.LUKSLabel(id) {
			continue
		}
		if newest == nil || sequenceOf(b) > sequenceOf(newest) {
			newest = b
		}
	}
	if newest == nil {
		return nil, errors.New("both copies of its LUKS header are damaged")
	}
	var raw struct {
		Keyslots map[int]struct{}        `json:"keyslots"`
		Tokens   map[int]json.RawMessage `json:"tokens"`
	}
	if err := json.NewDecoder(bytes.NewReader(newest[luksBinarySize:])).Decode(&raw); err != nil {
		return nil, fmt.Errorf("cannot decode its LUKS header: %w", err)
	}
	h := &luksHeader{Keyslots: raw.Keyslots, Tokens: map[int]luksToken{}}
	for n, text := range raw.Tokens {
		var t luksToken
		if json.Unmarshal(text, &t) == nil && t.Type == luksTokenType && t.Disk == id {
			h.Tokens[n] = t
		} else {
			h.foreignTokens = append(h.foreignTokens, n)
		}
	}
	return h, nil
}

// slots returns the numbers of the key slots that hold muster's keys. They are sorted by the quorum epoch
// (the generation of the secret) from which each key is derived, oldest first.
func (h *luksHeader) slots() (all []int) {
	for n := range h.Tokens {
		if _, exists := h.Keyslots[n]; exists {
			all = append(all, n)
		}
	}
	slices.SortFunc(all, func(a, b int) int { return cmp.Or(cmp.Compare(h.Tokens[a].Epoch, h.Tokens[b].Epoch), a-b) })
	return all
}

// freeSlot returns a number that is used neither by a key slot nor by another program's token.
func (h *luksHeader) freeSlot() (int, error) {
	for n := range luksMaxKeySlots {
		if _, used := h.Keyslots[n]; !used && !slices.Contains(h.foreignTokens, n) {
			return n, nil
		}
	}
	return 0, errors.New("all of its key slots are in use; remove one with cryptsetup luksKillSlot")
}

// A volume is the LUKS2 volume of a declared disk.
type volume struct {
	id   string
	file *os.File // the disk, held open so that its device name cannot pass to another disk
	keys DiskKeys
	// run runs cryptsetup. See runCryptsetup.
	run func(inputs [][]byte, args ...string) error
}

// The paths at which cryptsetup finds the inputs of runCryptsetup.
const firstInput, secondInput = "/proc/self/fd/3", "/proc/self/fd/4"

var errNoCryptsetup = errors.New("encrypted disks need cryptsetup, which is not installed; " +
	"install the package cryptsetup-bin (cryptsetup outside Debian and Ubuntu)")

// runCryptsetup runs cryptsetup with args, which refer to the inputs as firstInput and secondInput. It passes the
// inputs as files in memory, so that keys appear neither on a disk nor in the process list.
func runCryptsetup(inputs [][]byte, args ...string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	cmd := tool.Command(ctx, slices.Concat([]string{"cryptsetup", "--batch-mode"}, args), nil)
	for _, input := range inputs {
		fd, err := unix.MemfdCreate("cryptsetup", unix.MFD_CLOEXEC)
		if err != nil {
			return fmt.Errorf("cannot create the input of cryptsetup: %w", err)
		}
		f := os.NewFile(uintptr(fd), "cryptsetup's input")
		defer f.Close()
		if _, err := f.WriteAt(input, 0); err != nil {
			return err
		}
		cmd.ExtraFiles = append(cmd.ExtraFiles, f)
	}
	out := &tool.Tail{Limit: 4096}
	cmd.Stdout, cmd.Stderr = out, out
	err := cmd.Run()
	if errors.Is(err, exec.ErrNotFound) {
		return errNoCryptsetup
	}
	if err != nil {
		return tool.WithOutput(fmt.Errorf("cryptsetup %s failed: %w", args[0], err), out.WithFirstError())
	}
	return nil
}

// withKey derives the volume's key from a source, and runs cryptsetup with args and that key as its key file.
func (v *volume) withKey(from KeySource, args ...string) error {
	key, err := v.keys.Key(from, v.id)
	if err != nil {
		return locked(err)
	}
	defer clear(key)
	return v.run([][]byte{key}, append(args, "--key-file", firstInput)...)
}

// format overwrites the start of the disk with a new volume.
func (v *volume) format(from KeySource) error {
	args := []string{
		"luksFormat", v.file.Name(), "--type", "luks2", "--label", ondisk.LUKSLabel(v.id), "--key-slot", "0",
		"--cipher", "aes-xts-plain64", "--key-size", "512", "--luks2-metadata-size", strconv.Itoa(luksHeaderSize),
	}
	if err := v.withKey(from, append(args, cheapKDF...)...); err != nil {
		return err
	}
	return v.addToken(0, from)
}

func (v *volume) addToken(slot int, from KeySource) error {
	text, err := json.Marshal(luksToken{Type: luksTokenType, Keyslots: []string{}, KeySource: from, Disk: v.id})
	if err != nil {
		return err
	}
	return v.run([][]byte{text}, "token", "import", v.file.Name(), "--token-id", strconv.Itoa(slot), "--json-file", firstInput)
}

// header returns the volume's header. The argument is the ID of this node. It fails if the volume was
// encrypted for another node, or has no key that muster created.
func (v *volume) header(node string) (*luksHeader, error) {
	h, err := readLUKSHeader(v.file, v.id)
	if err != nil {
		return nil, err
	}
	for _, t := range h.Tokens {
		if t.Node != node {
			return nil, fmt.Errorf("refusing to touch it: it is encrypted for node %q, and this is node %s", t.Node, node)
		}
	}
	if len(h.slots()) == 0 {
		return nil, errors.New("refusing to touch it: its LUKS header has no key that muster created")
	}
	return h, nil
}

// trySlots calls try for each of muster's key slots, newest first, and returns the first slot for which try
// succeeds. If none does, it returns the first error.
func (h *luksHeader) trySlots(try func(slot int) error) (slot int, err error) {
	for _, slot := range slices.Backward(h.slots()) {
		e := try(slot)
		if e == nil {
			return slot, nil
		}
		err = cmp.Or(err, e)
	}
	return 0, err
}

// open unlocks the volume as the device /dev/mapper/name. node is the ID of this node.
func (v *volume) open(node, name string) error {
	h, err := v.header(node)
	if err != nil {
		return err
	}
	_, err = h.trySlots(func(slot int) error {
		return v.withKey(h.Tokens[slot].KeySource, "open", v.file.Name(), name, "--key-slot", strconv.Itoa(slot))
	})
	return err
}

// test checks that the key from a source opens a key slot.
func (v *volume) test(slot int, from KeySource) error {
	return v.withKey(from, "open", v.file.Name(), "--test-passphrase", "--key-slot", strconv.Itoa(slot))
}

// rekey replaces muster's keys on the volume with the key that is derived from the given source, and reports
// whether it had to change anything. It does nothing if the volume has a key from a later epoch of the same
// quorum. It removes a key slot only after another slot has been tested, so it can be interrupted anywhere.
// Slots that an operator added stay.
func (v *volume) rekey(to KeySource) (changed bool, err error) {
	h, err := v.header(to.Node)
	if err != nil {
		return false, err
	}
	isDone := len(h.Tokens) == 1 && h.Tokens[h.slots()[0]].KeySource == to
	hasNewerKey := slices.ContainsFunc(h.slots(), func(n int) bool {
		return h.Tokens[n].Quorum == to.Quorum && h.Tokens[n].Epoch > to.Epoch
	})
	if isDone || hasNewerKey {
		return false, nil
	}

	// Keep the newest key that works, and remove whatever an interrupted rekey has left.
	slot, err := h.trySlots(func(slot int) error { return v.test(slot, h.Tokens[slot].KeySource) })
	if err != nil {
		return false, err
	}
	if err := v.keepOnly(h, slot); err != nil {
		return true, err
	}
	if h.Tokens[slot].KeySource == to {
		return true, nil // the interrupted rekey had already added the new key
	}
	if slot, err = v.addKey(h, h.Tokens[slot].KeySource, to); err != nil {
		return true, err
	}
	return true, v.keepOnly(h, slot)
}

// addKey adds a key slot with the key derived from newSource, tests the slot, and updates h. oldSource is
// the source of an existing key, which cryptsetup needs in order to add another.
func (v *volume) addKey(h *luksHeader, oldSource, newSource KeySource) (slot int, err error) {
	if slot, err = h.freeSlot(); err != nil {
		return 0, err
	}
	var keys [][]byte
	for _, from := range []KeySource{oldSource, newSource} {
		key, err := v.keys.Key(from, v.id)
		if err != nil {
			return 0, err
		}
		defer clear(key)
		keys = append(keys, key)
	}
	if err := v.addToken(slot, newSource); err != nil {
		return 0, err
	}
	args := []string{"luksAddKey", v.file.Name(), secondInput, "--key-file", firstInput, "--key-slot", strconv.Itoa(slot)}
	if err := v.run(keys, append(args, cheapKDF...)...); err != nil {
		return 0, err
	}
	h.Keyslots[slot] = struct{}{}
	h.Tokens[slot] = luksToken{KeySource: newSource}
	return slot, v.test(slot, newSource)
}

// keepOnly removes all of muster's key slots and tokens except those with the given number, and updates h.
func (v *volume) keepOnly(h *luksHeader, keep int) error {
	for _, n := range slices.Sorted(maps.Keys(h.Tokens)) {
		if n == keep {
			continue
		}
		if _, exists := h.Keyslots[n]; exists {
			if err := v.withKey(h.Tokens[keep].KeySource, "luksKillSlot", v.file.Name(), strconv.Itoa(n)); err != nil {
				return err
			}
		}
		if err := v.run(nil, "token", "remove", v.file.Name(), "--token-id", strconv.Itoa(n)); err != nil {
			return err
		}
		delete(h.Keyslots, n)
		delete(h.Tokens, n)
	}
	return nil
}
