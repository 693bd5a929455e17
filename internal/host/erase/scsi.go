package erase

import (
	"context"
	"encoding/binary"
	"errors"
	"io/fs"
	"path"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/erasure"
)

// scsi is the controller for SCSI drives. It sends its commands with the tools of sg3-utils.
type scsi struct {
	*job
	sanitizes bool // probe has found that the drive supports SANITIZE
}

// The operation codes of SCSI commands.
const scsiSanitize, readDefectData10, readDefectData12 = 0x48, 0x37, 0xb7

// scsiActions lists the service actions of SANITIZE, best first.
var scsiActions = []struct {
	technique erasure.Technique
	code      byte
	options   []string
}{
	{erasure.BlockErase, 2, []string{"--block"}},
	{erasure.CryptoErase, 3, []string{"--crypto"}},
	{erasure.DriveOverwrite, 1, []string{"--overwrite", "--zero"}},
}

func (s *scsi) probe(ctx context.Context, d *erasure.Drive) error {
	// Bytes 4 and 5 of the VPD page "block device characteristics" hold the rotation rate.
	page, _ := fs.ReadFile(s.machine.Sys, path.Join(s.disk.dir, "device/vpd_pgb1"))
	if len(page) >= 6 {
		d.Rotates = isRotationRate(binary.BigEndian.Uint16(page[4:])) && !s.disk.SSD
	}
	// A drive refuses to list its commands while a SANITIZE is running, so wait for that to end.
	if status, err := s.sanitizeStatus(ctx); err == nil && status.running {
		if err := s.waitForSanitize(ctx, s); err != nil {
			return err
		}
	}
	list, err := s.query(ctx, 4, "sg_opcodes", "--no-inquiry", "--raw")
	if err != nil {
		return err
	}
	// The answer to REPORT SUPPORTED OPERATION CODES has a header of 4 bytes, and then 8 bytes for each
	// command. Byte 0 of those is the operation code, and byte 3 is the service action.
	commands := slices.Collect(slices.Chunk(list[4:], 8))
	// Support for READ DEFECT DATA shows that this is a physical drive. A rotation rate would not show that,
	// because RAID volumes and USB bridges report one too.
	d.Physical = slices.ContainsFunc(commands, func(c []byte) bool {
		return c[0] == readDefectData10 || c[0] == readDefectData12
	})
	for _, action := range scsiActions {
		for _, command := range commands {
			if len(command) == 8 && command[0] == scsiSanitize && command[3] == action.code {
				d.Supports[api.ErasureSCSISanitize] = append(d.Supports[api.ErasureSCSISanitize], action.technique)
				s.sanitizes = true
			}
		}
	}
	return nil
}

func (s *scsi) erase(ctx context.Context, p erasure.Plan) error {
	// --quick skips the countdown, and --early returns once the drive has started. With --ause,
	// a drive whose sanitize fails can be made usable again.
	args := []string{"--quick", "--early", "--ause"}
	for _, action := range scsiActions {
		if action.technique == p.Technique {
			args = append(args, action.options...)
		}
	}
	if err := s.command(ctx, "sg_sanitize", args...); err != nil {
		return &rejection{err}
	}
	return nil
}

func (s *scsi) canSanitize() bool { return s.sanitizes }

// sanitizeStatus gets the state of a sanitize from the drive's sense data, which sg_requests asks for in
// the fixed format.
func (s *scsi) sanitizeStatus(ctx context.Context) (sanitizeStatus, error) {
	sense, err := s.query(ctx, 18, "sg_requests", "--raw")
	if err != nil {
		return sanitizeStatus{}, err
	}
	const unitAttention = 6                   // a sense key: the data describes another event, not the sanitize
	const inProgress, failed = 0x041b, 0x3103 // additional sense codes, with their qualifiers
	isFixedFormat := sense[0]&0x7e == 0x70
	senseKey := sense[2] & 0xf
	if !isFixedFormat || senseKey == unitAttention {
		return sanitizeStatus{}, errors.New("the drive's sense data does not show its state")
	}
	code := binary.BigEndian.Uint16(sense[12:])
	status := sanitizeStatus{running: code == inProgress, failed: code == failed}
	hasProgress := sense[15]&0x80 != 0
	if hasProgress {
		status.progress = binary.BigEndian.Uint16(sense[16:])
	}
	return status, nil
}
