package host

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/term"

	"muster.internal/api/strictjson"
	"muster.internal/internal/domain/quorum"
	"muster.internal/internal/host/quorumpeer"
	"muster.internal/internal/host/storage"
)

// maxRecoveryKey limits the size of an age identity file, in bytes.
const maxRecoveryKey = 64 << 10

// quorumCommand implements the commands that use the trust quorum's recovery key.
func quorumCommand(ctx context.Context, e *env) error {
	switch {
	case len(e.args) > 0 && e.args[0] == "recover":
		e.args = e.args[1:]
		return recoverCommand(ctx, e)
	case len(e.args) > 0 && e.args[0] == "disk-key":
		e.args = e.args[1:]
		return diskKeyCommand(e)
	}
	if err := e.parseFlags("quorum", nil); err != nil {
		return err
	}
	fmt.Fprintf(e.err, "usage: muster-host %s [flags]\n", helpTexts["quorum"].synopsis)
	return exitStatus(exitUsage)
}

// recoveryFlags holds the flags that "quorum recover" and "quorum disk-key" share.
type recoveryFlags struct{ dir, keyFile string }

func (r *recoveryFlags) define(f *flag.FlagSet) {
	f.StringVar(&r.dir, "state", stateDir, "the agent's state directory")
	f.StringVar(&r.keyFile, "key-file", "-", `file with the recovery key, or "-" for standard input`)
}

// readKey reads the recovery key from the file that --key-file names, or from standard input. On a terminal
// it prompts for the key, and does not echo it.
func (r *recoveryFlags) readKey(e *env) ([]byte, error) {
	in := e.in
	if strings.HasPrefix(r.keyFile, "AGE-SECRET-KEY-") {
		return nil, errors.New("--key-file takes a file, not the key itself, which other users may have seen in the process list; " +
			"consider replacing the key")
	}
	if r.keyFile != "-" {
		f, err := os.Open(r.keyFile)
		if err != nil {
			return nil, fmt.Errorf("cannot read the recovery key: %w", err)
		}
		defer f.Close()
		in = f
	}
	if fd, ok := terminalOf(in); ok {
		fmt.Fprint(e.err, "Recovery key: ")
		defer fmt.Fprintln(e.err)
		return term.ReadPassword(fd)
	}
	return io.ReadAll(io.LimitReader(in, maxRecoveryKey))
}

func terminalOf(stream any) (fd int, ok bool) {
	if f, isFile := stream.(*os.File); isFile && term.IsTerminal(int(f.Fd())) {
		return int(f.Fd()), true
	}
	return 0, false
}

// recoverCommand implements "muster-host quorum recover". It uses the recovery key to give the running
// agent the quorum's secret, with which the agent opens the node's encrypted disks.
func recoverCommand(ctx context.Context, e *env) error {
	var flags recoveryFlags
	if err := e.parseFlags("quorum recover", flags.define); err != nil {
		return err
	}
	key, err := flags.readKey(e)
	if err != nil {
		return err
	}
	c, err := quorumpeer.Recover(ctx, &quorumpeer.Dir{Path: flags.dir}, quorumpeer.TCP{}, key)
	if err != nil {
		return err
	}
	return e.print(map[string]any{"quorum": c.Quorum, "epoch": c.Epoch}, func(w io.Writer) {
		fmt.Fprintf(w, "unlocked epoch %d of trust quorum %s; the agent is opening this node's disks\n", c.Epoch, c.Quorum)
	})
}

// diskKeyCommand implements "muster-host quorum disk-key". It derives the key of an encrypted disk from the
// recovery key, and writes it to standard output.
func diskKeyCommand(e *env) error {
	var flags recoveryFlags
	var certificateFile string
	args, err := e.flagsAndArgs("quorum disk-key", "DEVICE", 1, func(f *flag.FlagSet) {
		flags.define(f)
		f.StringVar(&certificateFile, "certificate", "",
			"file with the quorum's certificate (default: this machine's "+quorumpeer.CertificateFile+")")
	})
	if err != nil {
		return err
	}
	if _, ok := terminalOf(e.out); ok {
		return fmt.Errorf("refusing to write a key to the terminal; append `| cryptsetup open --key-file - %s NAME`", args[0])
	}
	disk, sources, err := storage.ReadKeySources(args[0])
	if err != nil {
		return fmt.Errorf("cannot derive the key of %s: %w", args[0], err)
	}
	certificate, err := readCertificate(cmp.Or(certificateFile, filepath.Join(flags.dir, quorumpeer.CertificateFile)))
	if err != nil {
		return fmt.Errorf("cannot read the quorum's certificate: %w; "+
			"pass one with --certificate, as described by `muster-host quorum disk-key -h`", err)
	}
	// Each source names a quorum and an epoch from whose secret a key of the disk is derived. Find one that
	// the certificate covers: it holds the encrypted secrets of its own epoch and of all earlier ones.
	i := slices.IndexFunc(sources, func(s storage.KeySource) bool {
		return s.Quorum == certificate.Quorum && quorum.Epoch(s.Epoch) <= certificate.Epoch
	})
	if i < 0 {
		return fmt.Errorf("%s needs a certificate of quorum %s, epoch %d or later, but this one is of quorum %s, epoch %d; "+
			"pass another with --certificate",
			args[0], sources[0].Quorum, sources[0].Epoch, certificate.Quorum, certificate.Epoch)
	}
	recoveryKey, err := flags.readKey(e)
	if err != nil {
		return err
	}
	keys, err := quorumpeer.Unlock(certificate, recoveryKey)
	if err != nil {
		return err
	}
	key, err := keys.DiskKey(sources[i].Quorum, sources[i].Epoch, sources[i].Node, disk)
	if err != nil {
		return err
	}
	_, err = e.out.Write(key)
	return err
}

// readCertificate reads a trust quorum's certificate. The file is either a member's copy of the certificate,
// or the control plane's description of the quorum, which contains it.
func readCertificate(file string) (*quorum.Certificate, error) {
	data, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	var described struct{ Certificate json.RawMessage }
	if err := strictjson.UnmarshalKnown(data, &described); err != nil {
		return nil, fmt.Errorf("%s does not contain one: %w", file, err)
	}
	if described.Certificate != nil {
		data = described.Certificate
	}
	var c quorum.Certificate
	errNotCertificate := fmt.Errorf("%s does not contain one", file)
	if err := strictjson.UnmarshalKnown(data, &c); err != nil {
		return nil, errNotCertificate
	}
	if len(c.Recovery) == 0 {
		return nil, errNotCertificate
	}
	return &c, nil
}
