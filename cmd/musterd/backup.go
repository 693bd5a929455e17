package main

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/internal/control"
	"muster.internal/internal/control/backup"
	"muster.internal/internal/domain/display"
)

func newBackupCommand(cfg *control.Config, stdout, stderr io.Writer) *cobra.Command {
	var publicKeys []string
	var passphraseFile string
	var keep time.Duration
	cmd := &cobra.Command{Use: "backup FILE", Short: "write an encrypted archive of the control plane",
		Long: "Writes the database, the CA, the master key, the images and the audit archives to FILE, which must not exist.\n" +
			"musterd may be running. Use the same --dir, --store and --blobs as it does. The action is audited.\n" +
			"If FILE is named muster-YYYY-MM-DD-HHMMSS.age, expired archives with such names are first deleted from its directory.\n" +
			"The newest good one always stays, and so do those of another installation, host name or CA.",
		Args: cobra.ExactArgs(1),
		RunE: runE(func(ctx context.Context, args []string) error {
			recipients, err := backup.Recipients(publicKeys, passphraseFile)
			if err != nil {
				return err
			}
			s, err := control.Backup(ctx, *cfg, args[0], recipients, keep)
			// Expired archives are deleted first, so they are reported even if the backup then failed.
			for _, name := range s.Pruned {
				fmt.Fprintf(stdout, "Deleted the expired archive %s.\n", name)
			}
			printWarnings(stderr, s.Warnings)
			if err != nil {
				return err
			}
			if len(s.Missing) > 0 {
				return fmt.Errorf("wrote %s, but it lacks %s; "+
					"check that --blobs is the same as for the musterd service, and that replicas share it; "+
					"images can be added again", args[0], strings.Join(s.Missing, ", "))
			}
			_, err = fmt.Fprintf(stdout, "Wrote %s (%s): %s.\n", args[0], display.BinarySize(s.Bytes), describeContents(s))
			return err
		})}
	cmd.Flags().StringArrayVar(&publicKeys, "recipient", nil, "age public key (age1…) whose owner can restore the archive; may be repeated")
	cmd.Flags().StringVar(&passphraseFile, "passphrase-file", "", "file that contains a passphrase to encrypt with instead")
	cmd.Flags().DurationVar(&keep, "keep", 7*24*time.Hour, "age at which an archive expires")
	cmd.MarkFlagsOneRequired("recipient", "passphrase-file")
	cmd.MarkFlagsMutuallyExclusive("recipient", "passphrase-file")
	return cmd
}

func newRestoreCommand(cfg *control.Config, stdout, stderr io.Writer) *cobra.Command {
	var identityFile, passphraseFile string
	cmd := &cobra.Command{Use: "restore FILE", Short: "fill an empty state directory and database from an archive",
		Long: "Verifies the archive that \"musterd backup\" wrote, and then restores it to --dir, --store and --blobs. The database\n" +
			"may be of the other engine. musterd then starts in recovery mode, and changes no node until an admin resumes.",
		Args: cobra.ExactArgs(1),
		RunE: runE(func(ctx context.Context, args []string) error {
			identities, err := backup.Identities(identityFile, passphraseFile)
			if err != nil {
				return err
			}
			s, err := control.Restore(ctx, *cfg, args[0], identities)
			if err != nil {
				return err
			}
			printWarnings(stderr, s.Warnings)
			if len(s.Missing) > 0 {
				printWarnings(stderr, []string{"the archive lacks " + strings.Join(s.Missing, ", ")})
			}
			if s.Origin != "" {
				fmt.Fprintf(stdout, "The archive is from %s.\n", s.Origin)
			}
			_, err = fmt.Fprintf(stdout, "Restored the backup of %s: %s.\n"+
				"If this was a test, delete the copy and do not start it: it would call the real fleet's webhooks.\n"+
				"Otherwise start musterd, and review the differences with \"muster admin recovery show\".\n"+
				"If the CA was retired after this backup, it is trusted again, and machines will reject it. In that case follow\n"+
				"\"Restore an archive from before a key rotation\" in docs/how-to/back-up-and-restore.md.\n",
				s.CreatedAt.Format(time.RFC3339), describeContents(s))
			return err
		})}
	cmd.Flags().StringVar(&identityFile, "identity", "", "file that contains the age private key of a recipient")
	cmd.Flags().StringVar(&passphraseFile, "passphrase-file", "", "file that contains the archive's passphrase")
	cmd.MarkFlagsOneRequired("identity", "passphrase-file")
	cmd.MarkFlagsMutuallyExclusive("identity", "passphrase-file")
	return cmd
}

func describeContents(s control.BackupSummary) string {
	return fmt.Sprintf("%d rows and %d blobs, up to audit entry %d", s.Rows, s.Blobs, s.Seq)
}

func printWarnings(stderr io.Writer, warnings []string) {
	for _, w := range warnings {
		fmt.Fprintln(stderr, "musterd: warning:", w)
	}
}
