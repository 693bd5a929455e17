package authcmd

import (
	"cmp"
	"context"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/credential"
)

// An identity is the result of "muster auth status". Either Operator or KeyID is set.
type identity struct {
	URL      string    `json:"url"`
	Operator string    `json:"operator,omitempty"`
	Role     api.Role  `json:"role,omitempty"`
	Selector string    `json:"selector,omitempty"`
	KeyID    string    `json:"key_id,omitempty"`
	Scope    api.Scope `json:"scope,omitempty"` // empty if the API key lacks the permission to list API keys
}

func statusCmd(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show who you are, your role and your nodes",
		Long: `Show the control plane's address, the operator or API key that other commands would use,
and what it may reach. The control plane is asked, so the command fails if the credential
has expired or was revoked.`,
		Example: `  muster auth status`,
		RunE: func(c *cobra.Command, _ []string) error {
			conn, err := a.ResolveConnection()
			if err != nil {
				return err
			}
			f, err := a.ConnectTo(c.Context(), conn)
			if err != nil {
				return err
			}
			me, err := identify(c.Context(), f, conn)
			if err != nil {
				return err
			}
			return a.PrintResult(me, func(w io.Writer) {
				a.PrintFields(w, "url", me.URL, "operator", me.Operator, "role", string(me.Role),
					"api key", me.KeyID, "scope", string(me.Scope), "nodes", cmp.Or(me.Selector, "all"))
			})
		},
	}
}

// identify asks the control plane which operator or API key the connection's token belongs to.
func identify(ctx context.Context, f cmdutil.Fleet, conn cmdutil.Connection) (identity, error) {
	me := identity{URL: conn.URL}
	if !strings.HasPrefix(conn.Token, api.KeyPrefix) {
		o, err := f.CurrentOperator(ctx)
		me.Operator, me.Role, me.Selector = o.Name, o.Role, o.Selector
		return me, err
	}
	me.KeyID = credential.KeyID(conn.Token)
	// Find the key's scope by looking the key up in the list of API keys.
	keys, err := api.All(ctx, f.Keys, api.KeyFilter{Search: me.KeyID})
	for _, k := range keys {
		if k.ID == me.KeyID {
			me.Scope = k.Scope
		}
	}
	if api.IsCode(err, api.CodeForbidden) {
		// The key may not list keys, so its scope stays unknown. It is valid, though: an invalid key
		// would have been refused as unauthenticated.
		return me, nil
	}
	return me, err
}
