package erase

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/erasure"
)

// ata drives hdparm.
type ata struct {
	*job
	sanitizes bool
}

// ataPassword is the password that a secure erase requires. A power cut leaves the drive locked
// with it, so it is fixed and documented: any machine must be able to unlock the drive.
const ataPassword = "muster"

// Bits of the security status, word 128 of IDENTIFY DEVICE.
const (
	ataSupported = 1 << iota
	ataEnabled
	ataLocked
	ataFrozen
	_
	ataEnhanced
)

var (
	identifyLine     = regexp.MustCompile(`(?m)^([0-9a-f]{4} ){7}[0-9a-f]{4}`)
	hexWord          = regexp.MustCompile(`[0-9a-f]{4}`)
	maxSectors       = regexp.MustCompile(`max sectors\s*=\s*(\d+)/(\d+)`)
	realSectors      = regexp.MustCompile(`Real max sectors: (\d+)`)
	sanitizeProgress = regexp.MustCompile(`Progress: 0x([0-9a-f]+)`)
)

// An identity is the answer to IDENTIFY DEVICE, in big-endian words.
type identity []byte

func (id identity) word(n int) uint16      { return binary.BigEndian.Uint16(id[2*n:]) }
func (id identity) has(word, bit int) bool { return id.word(word)&(1<<bit) != 0 }
func (id identity) security() uint16       { return id.word(128) }

// ataSanitizes lists the commands of the SANITIZE feature set, best first, with their bits in word 59.
var ataSanitizes = []struct {
	technique erasure.Technique
	bit       int
	options   []string
}{
	{erasure.BlockErase, 15, []string{"--sanitize-block-erase"}},
	{erasure.CryptoErase, 13, []string{"--sanitize-crypto-scramble"}},
	{erasure.DriveOverwrite, 14, []string{"--sanitize-overwrite-passes", "1", "--sanitize-overwrite", "hex:00000000"}},
}

func (a *ata) identify(ctx context.Context) (id identity, _ error) {
	out, err := a.query(ctx, 0, "hdparm", "--Istdout")
	if err != nil {
		return nil, err
	}
	for _, line := range identifyLine.FindAll(out, -1) {
		for _, word := range hexWord.FindAll(line, -1) {
			id, _ = hex.AppendDecode(id, word)
		}
	}
	if len(id) != 512 {
		return nil, errors.New("hdparm cannot identify the drive")
	}
	return id, a.checkSerial(id[2*10 : 2*20])
}

func (a *ata) probe(ctx context.Context, d *erasure.Drive) error {
	id, err := a.removePassword(ctx)
	if err != nil {
		return err
	}
	status := id.security()
	d.Frozen, d.HasPassword, d.Locked = status&ataFrozen != 0, status&ataEnabled != 0, status&ataLocked != 0
	if d.HasPassword && a.commandMayRun() && a.Plan.Method == api.ErasureATASecureErase {
		return passwordRemains(errors.New("the drive does not let it be removed"))
	}
	if status&ataSupported != 0 {
		if status&ataEnhanced != 0 {
			d.Supports[api.ErasureATASecureErase] = []erasure.Technique{erasure.EnhancedErase}
		}
		d.Supports[api.ErasureATASecureErase] = append(d.Supports[api.ErasureATASecureErase], erasure.NormalErase)
	}
	d.Rotates = isRotationRate(id.word(217)) && !a.disk.SSD
	d.Physical = id.has(82, 0) && id.word(217) != 0 // it has SMART, and says what its medium is
	if id.has(59, 12) {
		if err := a.probeSanitize(ctx, id, d); err != nil {
			return err
		}
	}
	a.probeHiddenSectors(ctx, id, d)
	return nil
}

func (a *ata) probeSanitize(ctx context.Context, id identity, d *erasure.Drive) error {
	for _, s := range ataSanitizes {
		if id.has(59, s.bit) {
			d.Supports[api.ErasureATASanitize] = append(d.Supports[api.ErasureATASanitize], s.technique)
		}
	}
	out, err := a.query(ctx, 0, "hdparm", "--sanitize-status")
	status, unreadable := parseSanitizeStatus(out, err)
	a.sanitizes = unreadable == nil || a.commandMayRun() && a.Plan.Method == api.ErasureATASanitize
	switch {
	case unreadable != nil: // some controllers do not pass these commands on
		d.SanitizeObstacle = "its status cannot be read: " + unreadable.Error()
	case bytes.Contains(out, []byte("SD1")):
		d.SanitizeObstacle = "the firmware has frozen it until the drive loses power"
	case status.running: // the drive answers no other question meanwhile
		return a.waitForSanitize(ctx, a)
	}
	return nil
}

// probeHiddenSectors compares the size that the kernel sees with the drive's native and factory sizes.
func (a *ata) probeHiddenSectors(ctx context.Context, id identity, d *erasure.Drive) {
	ask := func(option string, answer *regexp.Regexp) int64 {
		out, _ := a.query(ctx, 0, "hdparm", option)
		m := answer.FindSubmatch(out)
		if m == nil {
			return 0
		}
		sectors, _ := strconv.ParseInt(string(m[len(m)-1]), 10, 48)
		return sectors * int64(cmp.Or(a.disk.SectorSize, 512))
	}
	// A size below the visible one is no answer: bridges truncate it, and so did hdparm 9.60.
	native := ask("-N", maxSectors)
	if native >= a.disk.Size {
		d.HiddenBytes = native - a.disk.Size
	} else {
		native, d.Unchecked = a.disk.Size, append(d.Unchecked, erasure.ProtectedArea)
	}
	if !id.has(83, 11) { // it has no overlays
		return
	}
	if factory := ask("--dco-identify", realSectors); factory >= native {
		d.OverlayBytes = factory - native
	} else {
		d.Unchecked = append(d.Unchecked, erasure.Overlay)
	}
}

func (a *ata) canSanitize() bool { return a.sanitizes }

func (a *ata) sanitizeStatus(ctx context.Context) (sanitizeStatus, error) {
	return parseSanitizeStatus(a.query(ctx, 0, "hdparm", "--sanitize-status"))
}

// parseSanitizeStatus reads the result of hdparm --sanitize-status. After a failed sanitize, the drive
// rejects that command with a reason.
func parseSanitizeStatus(out []byte, err error) (sanitizeStatus, error) {
	has := func(s string) bool { return bytes.Contains(out, []byte(s)) || strings.Contains(fmt.Sprint(err), s) }
	switch {
	case has("completed unsuccessfully"):
		return sanitizeStatus{failed: true}, nil
	case err != nil:
		return sanitizeStatus{}, err
	case has("SD2"):
		var progress uint64
		if m := sanitizeProgress.FindSubmatch(out); m != nil {
			progress, _ = strconv.ParseUint(string(m[1]), 16, 16)
		}
		return sanitizeStatus{running: true, progress: uint16(progress)}, nil
	case has("State:"):
		return sanitizeStatus{failed: !has("Completed Without Error")}, nil
	}
	return sanitizeStatus{}, errors.New("hdparm printed no sanitize status")
}

// removePassword removes ataPassword if an earlier attempt left it, and identifies the drive.
// Another password stays.
func (a *ata) removePassword(ctx context.Context) (identity, error) {
	id, err := a.identify(ctx)
	if err != nil || id.security()&ataEnabled == 0 {
		return id, err
	}
	if id.security()&ataLocked == 0 || a.withPassword(ctx, "--security-unlock") == nil {
		a.withPassword(ctx, "--security-disable") // the status shows whether it worked
	}
	return a.identify(ctx)
}

func (a *ata) withPassword(ctx context.Context, option string) error {
	return a.command(ctx, "hdparm", "--user-master", "u", option, ataPassword)
}

func (a *ata) erase(ctx context.Context, p erasure.Plan) error {
	if p.Method == api.ErasureATASanitize {
		return a.sanitize(ctx, p.Technique)
	}
	option := "--security-erase"
	if p.Technique == erasure.EnhancedErase {
		option += "-enhanced"
	}
	eraseErr := a.withPassword(ctx, "--security-set-pass")
	if eraseErr == nil {
		eraseErr = a.withPassword(ctx, option)
	}
	// A complete erase removes the password itself.
	id, err := a.removePassword(ctx)
	switch {
	case err != nil:
		return passwordRemains(err)
	case id.security()&ataEnabled != 0:
		return passwordRemains(errors.New("the drive does not let it be removed"))
	case eraseErr != nil:
		return &rejection{eraseErr}
	}
	return nil
}

func (a *ata) sanitize(ctx context.Context, t erasure.Technique) error {
	args := []string{"--yes-i-know-what-i-am-doing"}
	for _, s := range ataSanitizes {
		if s.technique == t {
			args = append(args, s.options...)
		}
	}
	if err := a.command(ctx, "hdparm", args...); err != nil {
		return &rejection{err}
	}
	return nil
}

func passwordRemains(cause error) error {
	return fail(api.ErasureReasonDevice,
		fmt.Sprintf("power the drive off and on and erase it again, or run hdparm --security-unlock %[1]s and hdparm --security-disable %[1]s on it", ataPassword),
		"the drive may still have the temporary ATA password %q: %v", ataPassword, cause)
}
