package erase

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"strconv"

	"muster.internal/api"
	"muster.internal/internal/domain/erasure"
)

// ata drives hdparm.
type ata struct{ *job }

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
	identifyLine = regexp.MustCompile(`(?m)^([0-9a-f]{4} ){7}[0-9a-f]{4}`)
	hexWord      = regexp.MustCompile(`[0-9a-f]{4}`)
	maxSectors   = regexp.MustCompile(`max sectors\s*=\s*(\d+)/(\d+)`)
)

// security returns the drive's security status.
func (a *ata) security(ctx context.Context) (byte, error) {
	out, err := a.query(ctx, 0, "hdparm", "--Istdout")
	if err != nil {
		return 0, err
	}
	var id []byte // big-endian words
	for _, line := range identifyLine.FindAll(out, -1) {
		for _, word := range hexWord.FindAll(line, -1) {
			id, _ = hex.AppendDecode(id, word)
		}
	}
	if len(id) != 512 {
		return 0, errors.New("hdparm cannot identify the drive")
	}
	return id[2*128+1], a.checkSerial(id[2*10 : 2*20])
}

func (a *ata) probe(ctx context.Context, d *erasure.Drive) error {
	status, err := a.removePassword(ctx)
	if err != nil {
		return err
	}
	d.Frozen, d.HasPassword, d.Locked = status&ataFrozen != 0, status&ataEnabled != 0, status&ataLocked != 0
	if d.HasPassword && a.commandMayRun() {
		return passwordRemains(errors.New("the drive does not let it be removed"))
	}
	if status&ataSupported != 0 {
		if status&ataEnhanced != 0 {
			d.Supports[api.ErasureATASecureErase] = []erasure.Technique{erasure.EnhancedErase}
		}
		d.Supports[api.ErasureATASecureErase] = append(d.Supports[api.ErasureATASecureErase], erasure.NormalErase)
	}
	out, _ := a.query(ctx, 0, "hdparm", "-N")
	var visible, native int64
	if m := maxSectors.FindSubmatch(out); m != nil {
		visible, _ = strconv.ParseInt(string(m[1]), 10, 64)
		native, _ = strconv.ParseInt(string(m[2]), 10, 64)
	}
	if visible == 0 || native < visible {
		a.note("the drive does not say whether it has a host protected area")
	} else {
		d.HiddenBytes = (native - visible) * (a.disk.Size / visible)
	}
	return nil
}

// removePassword removes ataPassword if an earlier attempt left it, and returns the security
// status. Another password stays.
func (a *ata) removePassword(ctx context.Context) (byte, error) {
	status, err := a.security(ctx)
	if err != nil || status&ataEnabled == 0 {
		return status, err
	}
	if status&ataLocked == 0 || a.withPassword(ctx, "--security-unlock") == nil {
		a.withPassword(ctx, "--security-disable") // the status shows whether it worked
	}
	return a.security(ctx)
}

func (a *ata) withPassword(ctx context.Context, option string) error {
	return a.command(ctx, "hdparm", "--user-master", "u", option, ataPassword)
}

func (a *ata) erase(ctx context.Context, p erasure.Plan) error {
	option := "--security-erase"
	if p.Technique == erasure.EnhancedErase {
		option += "-enhanced"
	}
	eraseErr := a.withPassword(ctx, "--security-set-pass")
	if eraseErr == nil {
		eraseErr = a.withPassword(ctx, option)
	}
	// A complete erase removes the password itself.
	status, err := a.removePassword(ctx)
	switch {
	case err != nil:
		return passwordRemains(err)
	case status&ataEnabled != 0:
		return passwordRemains(errors.New("the drive does not let it be removed"))
	case eraseErr != nil:
		return &rejection{eraseErr}
	}
	return nil
}

func passwordRemains(cause error) error {
	return fail(api.ErasureReasonDevice,
		fmt.Sprintf("power the drive off and on and erase it again, or run hdparm --security-unlock %[1]s and hdparm --security-disable %[1]s on it", ataPassword),
		"the drive may still have the temporary ATA password %q: %v", ataPassword, cause)
}
