package bootcmd

import (
	"context"
	"reflect"
	"slices"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/boot"
)

// quirkFlags are the flags that change a boot policy's firmware quirks.
type quirkFlags struct{ set, remove []string }

func (o *quirkFlags) addFlags(c *cobra.Command) {
	c.Flags().StringArrayVar(&o.set, "quirk", nil, "add or replace a firmware quirk: name=…,MATCH=…,EFFECT=… (repeatable)")
	c.Flags().StringArrayVar(&o.remove, "rm-quirk", nil, "remove the firmware quirk with this name (repeatable)")
}

func (o *quirkFlags) apply(p *api.BootPolicy) error {
	for _, name := range o.remove {
		i := boot.QuirkIndex(p.Quirks, name)
		switch {
		case i >= 0:
			p.Quirks = slices.Delete(slices.Clone(p.Quirks), i, i+1)
		case boot.QuirkIndex(boot.BuiltinQuirks(), name) >= 0:
			return cmdutil.Usagef("cannot remove quirk %s: it is built in; turn it off with --quirk name=%[1]s", name)
		default:
			return api.Problemf(api.CodeNotFound, "the policy has no quirk %q", name)
		}
	}
	for _, s := range o.set {
		q, err := boot.ParseQuirk(s)
		if err != nil {
			return cmdutil.Usagef("--quirk: %v", err)
		}
		p.Quirks = boot.PutQuirk(p.Quirks, q)
	}
	return nil
}

// warnIfUnrestricted warns about each --quirk that has an effect but no match condition. Such a
// quirk applies to every client, and can keep the whole fleet from booting.
func (o *quirkFlags) warnIfUnrestricted(a *cmdutil.App) {
	for _, s := range o.set {
		q, err := boot.ParseQuirk(s)
		if err != nil {
			continue // apply reports a malformed quirk.
		}
		if reflect.ValueOf(q.Match).IsZero() && !reflect.ValueOf(q.Effect).IsZero() {
			a.Warn(a.Stderr, "quirk %s applies to every machine; to limit it, set it again with mac= or vendor-class=", q.Name)
		}
	}
}

// preview applies --quirk and --rm-quirk to p, a local copy of the boot policy. The control plane never
// sees that copy, so preview validates the resulting quirks itself.
func (o *quirkFlags) preview(p *api.BootPolicy) error {
	if err := o.apply(p); err != nil {
		return err
	}
	if len(o.set) == 0 {
		return nil // No quirk was added.
	}
	return boot.CheckQuirks(p.Quirks)
}

func completeQuirks(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	p, err := f.BootPolicy(ctx)
	return cmdutil.Candidates(p.Quirks, func(q api.FirmwareQuirk) (string, string) { return q.Name, q.Description }), err
}
