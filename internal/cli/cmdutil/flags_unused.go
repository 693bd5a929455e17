package cmdutil

import (
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// This file refuses the flags that a command would otherwise accept and then ignore.

// Annotations of a flag that list other flags.
const (
	excludedFlags = "excludes"
	requiredFlags = "requires"
)

// FlagExcludes refuses a flag together with any of the others.
func FlagExcludes(c *cobra.Command, flag string, others ...string) {
	Must(c.Flags().SetAnnotation(flag, excludedFlags, others))
}

// FlagRequires refuses a flag without all of the others.
func FlagRequires(c *cobra.Command, flag string, others ...string) {
	Must(c.Flags().SetAnnotation(flag, requiredFlags, others))
}

// validateFlagsAreUsed returns an error if a flag would have no effect, because of another flag or
// because it is given again with another value. commandLine is what c has already parsed.
func validateFlagsAreUsed(c *cobra.Command, commandLine []string) (err error) {
	if c.DisableFlagParsing {
		return nil
	}
	isOn := func(name string) bool {
		f := c.Flags().Lookup(name)
		return f != nil && f.Changed && (f.Value.Type() != "bool" || f.Value.String() == "true")
	}
	c.Flags().Visit(func(f *pflag.Flag) {
		for _, other := range f.Annotations[excludedFlags] {
			if isOn(f.Name) && isOn(other) {
				err = Usagef("--%s and --%s are mutually exclusive", f.Name, other)
			}
		}
		for _, other := range f.Annotations[requiredFlags] {
			if isOn(f.Name) && !isOn(other) {
				err = Usagef("--%s requires --%s", f.Name, other)
			}
		}
	})
	if err != nil {
		return err
	}
	again, seen := pflag.NewFlagSet("", pflag.ContinueOnError), map[string]string{}
	again.AddFlagSet(c.Flags())
	_ = again.ParseAll(commandLine, func(f *pflag.Flag, value string) error { // it sets nothing
		_, isList := f.Value.(pflag.SliceValue)
		isGlobal := c.Root().PersistentFlags().Lookup(f.Name) != nil // a shell alias may set those
		if first, given := seen[f.Name]; given && first != value && !isList && !isGlobal {
			err = Usagef("--%s is given twice, with different values; it takes only one", f.Name)
		}
		seen[f.Name] = value
		return nil
	})
	return err
}
