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

// ata is the controller for ATA drives. It sends its commands with hdparm.
type ata struct {
	*job
	sanitizes bool // the status of a SANITIZE command is readable, or this erasure has already started one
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

// Numbers of words in the answer to IDENTIFY DEVICE, and of bits in those words.
const (
	ataSerialStart, ataSerialEnd    = 10, 20
	ataSanitizeWord, ataSanitizeBit = 59, 12
	ataSMARTWord, ataSMARTBit       = 82, 0
	ataOverlayWord, ataOverlayBit   = 83, 11 // the device configuration overlay, which can hide sectors
	ataSecurityWord                 = 128
	ataRotationWord                 = 217
)

// An identity is the answer to IDENTIFY DEVICE, in big-endian words of 2 bytes.
type identity []byte

func (id identity) word(n int) uint16      { return binary.BigEndian.Uint16(id[2*n:]) }
func (id identity) has(word, bit int) bool { return id.word(word)&(1<<bit) != 0 }
func (id identity) security() uint16       { return id.word(ataSecurityWord) }

// ataSanitizes lists the commands of the SANITIZE feature set, best first. Each has the bit in
// ataSanitizeWord that says whether a drive supports it, and its options for hdparm.
var ataSanitizes = []struct {
	technique erasure.Technique
	bit       int
	options   []string
}{
	{erasure.BlockErase, 15, []string{"--sanitize-block-erase"}},
	{erasure.CryptoErase, 13, []string{"--sanitize-crypto-scramble"}},
	{erasure.DriveOverwrite, 14, []string{"--sanitize-overwrite-passes", "1", "--sanitize-overwrite", "hex:00000000"}},
}

// identify sends IDENTIFY DEVICE, and checks that the answer has the approved disk's serial number.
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
	return id, a.checkSerial(id[2*ataSerialStart : 2*ataSerialEnd])
}

// probe records in d which erase methods the drive supports, and what would prevent them. It first removes
// the temporary password that an interrupted erasure may have left on the drive.
func (a *ata) probe(ctx context.Context, d *erasure.Drive) error {
	id, err := a.removePassword(ctx)
	if err != nil {
		return err
	}
	status := id.security()
	d.Frozen = status&ataFrozen != 0
	d.HasPassword = status&ataEnabled != 0
	d.Locked = status&ataLocked != 0
	if d.HasPassword && a.hasStarted(api.ErasureATASecureErase) {
		return passwordRemains(errors.New("the drive does not let it be removed"))
	}
	if status&ataSupported != 0 {
		if status&ataEnhanced != 0 {
			d.Supports[api.ErasureATASecureErase] = []erasure.Technique{erasure.EnhancedErase}
		}
		d.Supports[api.ErasureATASecureErase] = append(d.Supports[api.ErasureATASecureErase], erasure.NormalErase)
	}
	rotation := id.word(ataRotationWord)
	d.Rotates = isRotationRate(rotation) && !a.disk.SSD
	// A real drive, unlike most virtual disks, has SMART and says whether it rotates.
	d.Physical = id.has(ataSMARTWord, ataSMARTBit) && rotation != 0
	if id.has(ataSanitizeWord, ataSanitizeBit) {
		if err := a.probeSanitize(ctx, id, d); err != nil {
			return err
		}
	}
	a.probeHiddenSectors(ctx, id, d)
	return nil
}

// probeSanitize records which sanitize commands the drive supports, and what would keep it from
// starting one. If a sanitize is running, it waits for that to end.
func (a *ata) probeSanitize(ctx context.Context, id identity, d *erasure.Drive) error {
	for _, s := range ataSanitizes {
		if id.has(ataSanitizeWord, s.bit) {
			d.Supports[api.ErasureATASanitize] = append(d.Supports[api.ErasureATASanitize], s.technique)
		}
	}
	out, err := a.query(ctx, 0, "hdparm", "--sanitize-status")
	status, statusErr := parseSanitizeStatus(out, err)
	a.sanitizes = statusErr == nil || a.hasStarted(api.ErasureATASanitize)
	switch {
	case statusErr != nil: // some disk controllers do not pass sanitize commands on to the drive
		d.SanitizeObstacle = "its status cannot be read: " + statusErr.Error()
	case bytes.Contains(out, []byte("SD1")): // the state "Sanitize Frozen"
		d.SanitizeObstacle = "the firmware has frozen it until the drive loses power"
	case status.running: // the drive rejects other commands until the sanitize ends
		return a.waitForSanitize(ctx, a)
	}
	return nil
}

// probeHiddenSectors compares the size that the kernel sees with the drive's size without a host protected
// area (the native size), and without a device configuration overlay (the factory size). It records the
// differences in d.
func (a *ata) probeHiddenSectors(ctx context.Context, id identity, d *erasure.Drive) {
	// ask returns the size in bytes that hdparm reports with an option, or 0 if it reports none.
	ask := func(option string, answer *regexp.Regexp) int64 {
		out, _ := a.query(ctx, 0, "hdparm", option)
		m := answer.FindSubmatch(out)
		if m == nil {
			return 0
		}
		sectors, _ := strconv.ParseInt(string(m[len(m)-1]), 10, 48)
		return sectors * int64(cmp.Or(a.disk.SectorSize, 512))
	}
	// Treat a size below the visible size as unknown. USB bridges truncate the number, and so did hdparm 9.60.
	native := ask("-N", maxSectors)
	if native >= a.disk.Size {
		d.HiddenBytes = native - a.disk.Size
	} else {
		native = a.disk.Size
		d.Unchecked = append(d.Unchecked, erasure.ProtectedArea)
	}
	if !id.has(ataOverlayWord, ataOverlayBit) {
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

// parseSanitizeStatus interprets the output and the error of hdparm --sanitize-status. It searches the
// error too, because after a failed sanitize the drive rejects that command and gives the failure as the reason.
func parseSanitizeStatus(out []byte, err error) (sanitizeStatus, error) {
	has := func(s string) bool { return bytes.Contains(out, []byte(s)) || strings.Contains(fmt.Sprint(err), s) }
	switch {
	case has("completed unsuccessfully"):
		return sanitizeStatus{failed: true}, nil
	case err != nil:
		return sanitizeStatus{}, err
	case has("SD2"): // the state "Sanitize Operation In Process"
		var progress uint64
		if m := sanitizeProgress.FindSubmatch(out); m != nil {
			progress, _ = strconv.ParseUint(string(m[1]), 16, 16)
		}
		return sanitizeStatus{running: true, progress: uint16(progress)}, nil
	case has("State:"):
		// No sanitize is running, so the last one has failed unless the drive says otherwise.
		return sanitizeStatus{failed: !has("Completed Without Error")}, nil
	}
	return sanitizeStatus{}, errors.New("hdparm printed no sanitize status")
}

// removePassword removes the temporary ataPassword if an earlier attempt has left it on the drive, and
// returns the drive's identity afterward. It cannot remove any other password.
func (a *ata) removePassword(ctx context.Context) (identity, error) {
	id, err := a.identify(ctx)
	if err != nil {
		return nil, err
	}
	if id.security()&ataEnabled == 0 {
		return id, nil // the drive has no password
	}
	isUnlocked := id.security()&ataLocked == 0
	if !isUnlocked {
		isUnlocked = a.withPassword(ctx, "--security-unlock") == nil
	}
	if isUnlocked {
		_ = a.withPassword(ctx, "--security-disable") // the caller sees in the security status below whether this worked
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
	// A successful erase removes the password. After a failure, the password must be removed here.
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

// passwordRemains returns the failure for a drive that may still be protected by ataPassword.
func passwordRemains(cause error) error {
	nextStep := fmt.Sprintf("power the drive off and on and erase it again, "+
		"or run hdparm --security-unlock %[1]s and hdparm --security-disable %[1]s on it", ataPassword)
	return fail(api.ErasureReasonDevice, nextStep, "the drive may still have the temporary ATA password %q: %v", ataPassword, cause)
}
