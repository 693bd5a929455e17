package cmdutil

import (
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

// A Target is an object that a command can act on through --selector.
type Target struct {
	ID, Name   string
	Properties map[string]string // properties and labels that a selector can match
}

// A targetLister lists the objects that a command can act on and that match selector.
type targetLister func(ctx context.Context, f Fleet, selector string) ([]Target, error)

// MatchTargets returns the targets whose properties match selector, for the selectors that
// the control plane cannot evaluate.
func MatchTargets(ts []Target, selector string, keys api.SelectorKeys, listErr error) ([]Target, error) {
	if listErr != nil {
		return nil, listErr
	}
	all := make([]api.Attributes, len(ts))
	for i, t := range ts {
		all[i].Labels = t.Properties
	}
	s, err := keys.Parse(selector, slices.Values(all))
	return slices.DeleteFunc(ts, func(t Target) bool { return !s.Matches(api.Attributes{Labels: t.Properties}) }), err
}

// SelectorExample ends the usage of every --selector flag.
const SelectorExample = "by labels or properties, such as rack=r1,host!=web3 (see muster help selectors)"

// WithSelector adds --selector to a command that acts on one object, so that it runs
// once for each match. A command that asks for a serial number still asks for each
// object. If what names two arguments, a target's id holds both, separated by a space.
// own lists the flags whose value cannot be shared by several objects.
func (a *App) WithSelector(c *cobra.Command, what string, find targetLister, own ...string) *cobra.Command {
	one, check := c.RunE, c.Args
	if check == nil {
		check = usageArgs
	}
	var selector string
	c.Flags().StringVar(&selector, "selector", "", "instead of "+what+": select "+SelectorExample)
	given := func(args []string) []string {
		if selector == "" {
			return args
		}
		return append(strings.Fields(what), args...)
	}
	c.Args = func(c *cobra.Command, args []string) error {
		for _, name := range own {
			if selector != "" && c.Flags().Changed(name) {
				return Usagef("--%s applies to a single target and cannot be used with --selector", name)
			}
		}
		return check(c, given(args))
	}
	c.RunE = func(c *cobra.Command, args []string) error {
		if selector == "" {
			return one(c, args)
		}
		return a.forEachSelected(c, what, selector, find, func(t Target) error {
			return one(c, append(strings.SplitN(t.ID, " ", len(strings.Fields(what))), args...))
		})
	}
	return c
}

func CheckSelector(selector string) error {
	_, err := api.ParseSelector(selector)
	return err
}

// SelectTargets returns the matches of selector, and lists them for the user to confirm.
func (a *App) SelectTargets(c *cobra.Command, what, selector string, find targetLister) ([]Target, error) {
	if err := CheckSelector(selector); err != nil {
		return nil, err
	}
	f, err := a.Connect(c.Context())
	if err != nil {
		return nil, err
	}
	ts, err := find(c.Context(), f, selector)
	if err != nil {
		return nil, err
	}
	if len(ts) == 0 {
		return nil, api.Problemf(api.CodeNotFound, "no %s matches %s", strings.ToLower(what), selector)
	}
	a.ListSelection(c, ts)
	return ts, nil
}
