package auditcmd

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/strictjson"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/proto/checkpoint"
	"muster.internal/internal/proto/textfile"
)

func auditCheckpoint(a *cmdutil.App) *cobra.Command {
	var onlyKey bool
	c := &cobra.Command{
		Use:   "checkpoint",
		Short: "Print a signed checkpoint of the audit log",
		Long: `Print the number and hash of the newest audit entry, signed by the control plane.
Keep checkpoints and the public key where the administrators of muster cannot change
them. With those, "muster audit verify" detects a truncated or rewritten log.`,
		Example: `  muster audit checkpoint > checkpoint-2026-11.txt
  muster audit checkpoint --public-key > audit.pub`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			signed, err := f.AuditCheckpoint(c.Context())
			if err != nil {
				return err
			}
			return a.PrintResult(signed, func(w io.Writer) {
				text := signed.Checkpoint
				if onlyKey {
					text = signed.PublicKey
				}
				cmdutil.PrintLines(w, "", text)
			})
		}),
	}
	c.Flags().BoolVar(&onlyKey, "public-key", false, "print the key that verifies checkpoints instead")
	return c
}

func auditVerify(a *cmdutil.App) *cobra.Command {
	var file, keyFile string
	var checkpointFiles []string
	var known audit.Known
	c := &cobra.Command{
		Use:   "verify",
		Short: "Verify the audit log, or an export of it",
		Long: `Verify the hash chain from its first entry, including the archives. This detects
entries that were changed, moved, added or removed. If the chain is broken, the
command names the first bad entry and exits with code 1.

By default the control plane verifies its own log. With --public-key or --checkpoint,
this command also downloads the log and verifies it against those files, which you
saved earlier with "muster audit checkpoint".

--file verifies an export offline, without a control plane or credentials. The export
must end with a checkpoint, unless only --head is given. To verify a partial export,
pass the --after that it was created with. An export filtered by --subject has gaps
and cannot be verified.`,
		Example: `  muster audit verify
  muster audit verify --checkpoint checkpoint-2026-11.txt
  muster audit verify --file audit.jsonl --public-key audit.pub --checkpoint checkpoint-2026-11.txt
  cat audit.jsonl new.jsonl | muster audit verify --file - --public-key audit.pub`,
		RunE: func(c *cobra.Command, _ []string) error {
			defer a.BeginStage("verifying the audit log")()
			switch {
			case file == "" && (known.Head != "" || known.After != 0):
				return cmdutil.Usagef("--head and --after require --file")
			case known.Head != "" && !isHash(known.Head):
				return cmdutil.Usagef("--head must be 64 hexadecimal digits, as printed by muster audit verify")
			case c.Flags().Changed("public-key") && keyFile == "":
				// --public-key "$KEY" with an unset shell variable must not silently skip the check.
				return cmdutil.Usagef("--public-key must name a file")
			}
			if err := readSavedProof(a, &known, keyFile, checkpointFiles); err != nil {
				return err
			}
			if file != "" {
				return verifyFile(a, file, known)
			}
			return verifyOnline(c.Context(), a, known)
		},
	}
	f := c.Flags()
	f.StringVar(&file, "file", "", "export file to verify, or - for standard input")
	f.StringVar(&keyFile, "public-key", "", "`file` with the key that must have signed the log and the checkpoints")
	f.StringArrayVar(&checkpointFiles, "checkpoint", nil, "`file` with an earlier checkpoint that the log must contain; may be repeated")
	f.StringVar(&known.Head, "head", "", "with --file: a hash from an earlier verify that the export must contain")
	cmdutil.NumberVar(f, &known.After, "after", 0, 0, cmdutil.MaxSeq, "with --file: sequence number that the export starts after")
	return c
}

// readSavedProof sets known.PublicKey from keyFile, unless keyFile is empty, and known.Saved from
// checkpointFiles. It also sets known.Signed, which says whether an export of the audit log must end
// with a signed checkpoint.
func readSavedProof(a *cmdutil.App, known *audit.Known, keyFile string, checkpointFiles []string) error {
	// read accepts both the JSON and the text output of "muster audit checkpoint". A text file holds
	// either a key or a checkpoint, so read fills both fields and the caller uses the one it expects.
	read := func(file string) (saved api.AuditCheckpoint, _ error) {
		text, err := textfile.From(os.ReadFile(a.Abs(file)))
		if strictjson.UnmarshalKnown(text, &saved) != nil {
			saved.PublicKey = strings.TrimSpace(strings.ReplaceAll(string(text), "\r", ""))
			saved.Checkpoint = saved.PublicKey + "\n"
		}
		return saved, err
	}
	if keyFile != "" {
		saved, err := read(keyFile)
		if err != nil {
			return fmt.Errorf("cannot use the public key in %s: %w", keyFile, err)
		}
		if _, err := checkpoint.NewVerifier(saved.PublicKey); err != nil {
			return fmt.Errorf("cannot use the public key in %s: %w", keyFile, err)
		}
		known.PublicKey = saved.PublicKey
	}
	for _, file := range checkpointFiles {
		saved, err := read(file)
		if err != nil {
			return fmt.Errorf("cannot use the checkpoint in %s: %w", file, err)
		}
		c, err := audit.OpenCheckpoint(saved.Checkpoint, known.PublicKey)
		if err != nil {
			return fmt.Errorf("cannot use the checkpoint in %s: %w", file, err)
		}
		known.Saved = append(known.Saved, c)
	}
	// An export may lack the final checkpoint only if --head is all that the user supplied.
	known.Signed = known.Head == "" || known.PublicKey != "" || known.Saved != nil
	return nil
}

// verifyOnline asks the control plane to verify its own audit log. If that succeeds and the user has
// supplied a key or checkpoints, it also downloads the log and verifies it against them.
func verifyOnline(ctx context.Context, a *cmdutil.App, known audit.Known) error {
	f, err := a.Connect(ctx)
	if err != nil {
		return err
	}
	v, err := f.VerifyAudit(ctx)
	if err != nil {
		return err
	}
	hasSavedProof := known.PublicKey != "" || known.Saved != nil
	if !v.OK || !hasSavedProof {
		count := api.Count(v.VerifiedTo, "entry", "entries")
		if v.ArchivedTo > 0 {
			count += fmt.Sprintf(" (%d archived)", v.ArchivedTo)
		}
		return printAuditVerdict(a, v, v, fmt.Sprintf("audit chain verified: %s, head %s", count, v.Head))
	}
	// Verify the log while it is being downloaded.
	export, w := io.Pipe()
	defer export.Close()
	go func() {
		_, err := exportAudit(ctx, f, api.AuditFilter{}, w)
		w.CloseWithError(err)
	}()
	return verifyExport(a, export, known)
}

func verifyFile(a *cmdutil.App, file string, known audit.Known) error {
	raw, err := a.Open(file)
	if err != nil {
		return err
	}
	defer raw.Close()
	in, err := textfile.NewReader(raw)
	if err != nil {
		return err
	}
	if err := verifyExport(a, in, known); err != nil {
		return err
	}
	if known.PublicKey == "" && known.Signed {
		fmt.Fprintln(a.Stderr, "warning: the signature was checked with the key in the export, which a forger can replace; pass --public-key")
	}
	return nil
}

func verifyExport(a *cmdutil.App, in io.Reader, known audit.Known) error {
	v, err := audit.VerifyFile(in, known)
	if err != nil {
		return fmt.Errorf("reading the export: %w", err)
	}
	successText := fmt.Sprintf("audit chain verified: entries %d to %d, head %s", v.VerifiedFrom, v.VerifiedTo, v.Head)
	if v.VerifiedFrom == 0 {
		successText = fmt.Sprintf("audit chain verified: no entries after %d", v.VerifiedTo)
	}
	if v.SignedBy != "" {
		successText += fmt.Sprintf("\nsigned at %s by %s", v.SignedAt.Format(time.RFC3339), display.Clean(v.SignedBy))
	}
	if known.Saved != nil {
		successText += "\nconsistent with " + api.Count(len(known.Saved), "saved checkpoint")
	}
	return printAuditVerdict(a, v, v.AuditVerdict, successText)
}

// isHash reports whether s is a SHA-256 hash in lower-case hexadecimal.
func isHash(s string) bool {
	b, err := hex.DecodeString(s)
	return err == nil && len(b) == sha256.Size && s == strings.ToLower(s)
}

// printAuditVerdict prints the result of a verification and returns an error if the
// audit log's hash chain is broken or could not be verified. JSON and YAML output show the argument
// result. Text output shows successText if the chain is intact.
func printAuditVerdict(a *cmdutil.App, result any, v api.AuditVerdict, successText string) error {
	err := a.PrintResult(result, func(w io.Writer) {
		if v.OK {
			fmt.Fprintln(w, successText)
		}
	})
	switch {
	case err != nil:
		return err
	case v.OK:
		return nil
	case v.BrokenAt == 0:
		return fmt.Errorf("the audit log cannot be verified: %s", v.Reason)
	}
	return fmt.Errorf("the audit chain is broken at entry %d: %s", v.BrokenAt, v.Reason)
}
