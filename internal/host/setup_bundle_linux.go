package host

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

const (
	// bundleDir holds the bootstrap bundles that the package installs: declarations,
	// and the files they refer to, for bootstrapping a control plane without a network.
	bundleDir = "/usr/share/muster-host/bundle"
	// defaultBundle is the bootstrap bundle that is used unless another is named.
	defaultBundle = "embedded"
	// bundleRecord names the record in the state directory that holds the path of the bootstrap bundle
	// in use. It makes later runs refuse another bundle, which would turn a half-built control plane into
	// a different one.
	bundleRecord = "bundle"
)

// selectBundle returns the bundle file to bootstrap a control plane from, or "" if the machine is already
// a node. name is the value of --bundle, or "". Except in a dry run, it records a named bundle, so that
// later runs continue with the same one.
func (s *store) selectBundle(name string, dryRun bool) (string, error) {
	if _, err := os.Lstat(credentialFile(s.path)); err == nil {
		if name != "" {
			return "", errors.New("this machine is already a node, and bundles are only for machines without a control plane; " +
				"use `muster-host apply FILE` to apply a file")
		}
		return "", nil
	}
	recorded := ""
	if err := s.dir.Load(bundleRecord, &recorded); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}
	file, err := bundleFile(name, recorded)
	if err != nil {
		return "", err
	}
	if recorded != "" && recorded != file {
		return "", fmt.Errorf("already bootstrapping a control plane from %s, so cannot switch to %s; "+
			"run muster-host reconcile to continue", recorded, file)
	}
	if _, err := os.Stat(file); errors.Is(err, fs.ErrNotExist) {
		return "", fmt.Errorf("this machine has no declaration from a control plane, and no bundle %s to bootstrap one from (%s). "+
			"Run `muster-host enroll` to make it a node, or `muster-host apply FILE` to apply a file",
			file, describeBundles(filepath.Dir(file)))
	}
	// The default bundle is not recorded. Applying it fails until "muster init" has run, and that command must still
	// be free to choose another bundle.
	if recorded == file || dryRun || name == "" {
		return file, nil
	}
	return file, s.dir.Save(bundleRecord, file)
}

// describeBundles lists the bootstrap bundles in dir for an error message.
func describeBundles(dir string) string {
	var names []string
	files, _ := filepath.Glob(filepath.Join(dir, "*.yaml"))
	for _, f := range files {
		names = append(names, strings.TrimSuffix(filepath.Base(f), ".yaml"))
	}
	if names == nil {
		return "install the package muster"
	}
	return "available: " + strings.Join(names, ", ")
}

// bundleFile returns the path of a bootstrap bundle, given either its path or the name of a packaged
// bundle. If the name is empty, it returns the path that an earlier run has recorded, or else the default.
func bundleFile(name, recorded string) (string, error) {
	switch {
	case name == "" && recorded != "":
		return recorded, nil
	case name == "":
		name = defaultBundle
	case strings.ContainsRune(name, filepath.Separator):
		return filepath.Abs(name)
	}
	return filepath.Join(bundleDir, name+".yaml"), nil
}

// bootstrap installs a control plane on this machine by applying a bundle, a packaged
// declaration. This is equivalent to a local apply of the same file, so the resources
// remain after the machine becomes a node.
func (e *env) bootstrap(dir, file string, dryRun bool) error {
	d, err := e.loadDeclaration(file)
	if err != nil {
		return err
	}
	w := agent.Work{Declaration: &d, Trigger: "bundle", Version: api.Build, Local: true, DryRun: dryRun}
	if !dryRun {
		fmt.Fprintf(e.err, "muster-host: bootstrapping a control plane from %s\n", file)
		w.Begin = func(i int, ref resource.Ref) {
			fmt.Fprintf(e.err, "muster-host: %d of %d: %s\n", i+1, len(d.Resources), ref)
		}
	}
	if err := e.applyAndPrint(dir, w); err != nil {
		return err
	}
	if dryRun {
		return nil
	}
	fmt.Fprint(e.err, "muster-host: the control plane is up. To enroll this machine as a node, run:\n"+
		"  muster auth token issue | muster-host enroll --token -\n")
	return nil
}
