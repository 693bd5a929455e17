package applycmd

import (
	"bytes"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/manifest"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/proto/yamlfmt"
	"muster.internal/internal/sys/atomicfile"
)

// Export returns the command "muster export".
func Export(a *cmdutil.App) *cobra.Command {
	var dir, host string
	var ansible, list bool
	c := &cobra.Command{
		Use:   "export",
		Short: "Write the fleet's configuration for apply, or an Ansible inventory",
		Long: `Print the desired modules, the boot policy, nodes' labels, values and resources, expected
machines, the disruption budget and the maintenance schedule as YAML documents. Passing
them to "muster apply" changes nothing.

With --dir, write them to files in a directory that has no such files yet. Secrets,
images and disk labels are not exported. A possible secret in a node's own resources is
written as its hash, which keeps it unchanged.

With --ansible, print the nodes in the format of an Ansible inventory script, which Ansible
calls with --list or --host. Each node is in the group muster, and in groups for its state,
policy, labels and modules, such as state_in_service, policy_quiesce, label_rack_a1 and
module_etcd. Nodes that are decommissioned or expunged, or whose registration is not approved,
are left out. Every value is marked as unsafe, so Ansible never runs it as a template.`,
		Example: `  muster export --dir fleet/
  muster export | muster apply -f - --dry-run
  printf '#!/bin/sh\nexec muster export --ansible "$@"\n' > inventory && chmod +x inventory
  ansible -i inventory label_rack_a1 -m ping`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			if ansible {
				return exportAnsible(c.Context(), a, f, host)
			}
			if err := f.CheckUnderstood(c.Context(), api.OpExport, new(api.Configuration)); err != nil {
				return err
			}
			config, err := f.Export(c.Context())
			if err != nil {
				return err
			}
			files := exportFiles(config)
			if dir != "" {
				return writeExport(a, dir, files)
			}
			var documents []any
			for _, name := range slices.Sorted(maps.Keys(files)) {
				documents = append(documents, files[name]...)
			}
			return writeDocuments(a.Stdout, documents, a.Output == "json")
		}),
	}
	c.Flags().StringVar(&dir, "dir", "", "directory to write the files to, instead of standard output")
	c.Flags().BoolVar(&ansible, "ansible", false, "print the nodes as an Ansible dynamic inventory")
	c.Flags().BoolVar(&list, "list", false, "with --ansible, print all groups and hosts (the default)")
	c.Flags().StringVar(&host, "host", "", "with --ansible, print the variables of the host `NAME`")
	cmdutil.FlagExcludes(c, "ansible", "dir")
	cmdutil.FlagExcludes(c, "list", "host")
	cmdutil.FlagRequires(c, "list", "ansible")
	cmdutil.FlagRequires(c, "host", "ansible")
	return c
}

// exportFiles returns the documents of c, by file name.
func exportFiles(c api.Configuration) map[string][]any {
	files := map[string][]any{}
	add := func(name string, document any) { files[name] = append(files[name], document) }
	for _, m := range c.Modules {
		add(filepath.Join("modules", filepath.Base(m.Name)+".yaml"), m)
	}
	if c.BootPolicy != nil {
		add("boot-policy.yaml", manifest.BootPolicyDocument{BootPolicy: *c.BootPolicy})
	}
	if c.Budget != nil {
		add("budget.yaml", manifest.BudgetDocument{Budget: *c.Budget})
	}
	if c.Maintenance != nil {
		add("maintenance.yaml", manifest.MaintenanceDocument{Maintenance: *c.Maintenance})
	}
	for _, n := range c.Nodes {
		add("nodes.yaml", n)
	}
	for _, m := range c.ExpectedMachines {
		add("expected-machines.yaml", manifest.ExpectedMachineDocument{Machine: m})
	}
	return files
}

func writeDocuments(w io.Writer, documents []any, asJSON bool) error {
	write := yamlfmt.Write
	if asJSON {
		write = cmdutil.WriteJSON
	}
	for i, d := range documents {
		if i > 0 && !asJSON {
			fmt.Fprintln(w, "---")
		}
		if err := write(w, d); err != nil {
			return err
		}
	}
	return nil
}

// writeYAMLFile writes documents to path, and creates its directory if necessary. Only the owner can
// read the file, because webhook URLs may contain tokens.
func writeYAMLFile(path string, documents []any) error {
	var text bytes.Buffer
	if err := writeDocuments(&text, documents, false); err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	// Replacing the path follows no link that another account has put there.
	return atomicfile.Replace(path, text.Bytes(), 0o600)
}

// writeExport writes files below dir. It refuses a directory that already has YAML or JSON files,
// because an export over them would lose their comments and leave stale files behind.
func writeExport(a *cmdutil.App, dir string, files map[string][]any) error {
	if a.IsDir(dir) {
		existing, err := manifestFiles(a, dir)
		if err != nil {
			return err
		}
		if len(existing) > 0 {
			return cmdutil.Usagef("cannot export to %s: it already contains %s; choose an empty directory", dir, existing[0])
		}
	}
	var written []string
	for _, name := range slices.Sorted(maps.Keys(files)) {
		path := filepath.Join(dir, name)
		if err := writeYAMLFile(a.Abs(path), files[name]); err != nil {
			return fmt.Errorf("cannot export to %s: %w", dir, err)
		}
		written = append(written, path)
	}
	return a.PrintResult(map[string][]string{"files": written}, func(w io.Writer) {
		for _, path := range written {
			fmt.Fprintf(w, "wrote %s\n", display.Clean(path))
		}
	})
}
