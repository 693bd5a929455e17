package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/control"
)

// masterKeyCredential returns the path of the master key if systemd passes it as a credential,
// and otherwise "".
func masterKeyCredential() string {
	dir := os.Getenv("CREDENTIALS_DIRECTORY")
	if dir == "" {
		return ""
	}
	path := filepath.Join(dir, control.MasterKeyName)
	if _, err := os.Stat(path); err != nil {
		return ""
	}
	return path
}

func newAdoptMasterKeyCommand(cfg *control.Config, stdout io.Writer) *cobra.Command {
	return &cobra.Command{Use: "adopt-master-key", Short: "switch to a new master key after the original is lost",
		Long: "A database opens only with its master key. If that is lost, stop every replica and run this command. It adopts the\n" +
			"key in --dir, creating one if needed. Pending approval codes, ticket keys, secrets, grants, webhooks and declarations are\n" +
			"lost; agents keep running their current declarations. Afterwards, set secrets and grants again, then redeclare the\n" +
			"nodes or add new versions of their modules. The action is audited.\n\n" +
			"The CA's key is lost too, so this command adds a new CA. Keep each replica's DIR/tls: musterd serves the certificate\n" +
			"in it until that expires, so that machines stay connected and learn the new CA; see muster admin ca show. Without it,\n" +
			"every machine must be enrolled again.",
		Args: cobra.NoArgs,
		RunE: runE(func(ctx context.Context, _ []string) error {
			newCA, err := control.AdoptMasterKey(ctx, *cfg)
			if err != nil {
				return err
			}
			if newCA {
				_, err = fmt.Fprintln(stdout, "The CA's key was lost with the old master key, so a new CA was added. "+
					"Keep the tls directory until muster admin ca show reports that nothing needs the old one, "+
					"then run muster admin ca retire.")
			}
			return err
		})}
}

func newRotateMasterKeyCommand(cfg *control.Config, stdout io.Writer) *cobra.Command {
	return &cobra.Command{Use: "rotate-master-key", Short: "encrypt the database with a new master key",
		Long: "First add the new key as the last line of the master key file, on every replica: openssl rand -hex 32 >>master.key\n" +
			"This command then switches to it and re-encrypts every stored value, while musterd keeps running. It changes nothing\n" +
			"if a running replica lacks the new key. If it is interrupted, run it again. The action is audited.",
		Args: cobra.NoArgs,
		RunE: runE(func(ctx context.Context, _ []string) error {
			done, err := control.RotateMasterKey(ctx, *cfg)
			if err != nil {
				return err
			}
			if done.Unreadable > 0 {
				fmt.Fprintf(stdout, "Skipped %s that none of the keys can decrypt.\n", api.Count(done.Unreadable, "value"))
			}
			_, err = fmt.Fprintf(stdout, "Re-encrypted %s. The database no longer needs the old master key.\n", api.Count(done.Values, "value"))
			return err
		})}
}
