// Command describe writes the files that accompany the programs in a release. It runs in the
// root of the repository, and its output depends only on the commit and on the version of Go.
//
//	describe licenses PROGRAM...        the licenses of all that the programs contain, for $GOOS and $GOARCH
//	describe manual PROGRAM             a manual page, in the format of man(7)
//	describe completion bash|zsh|fish   the shell completion of muster
//	describe sbom VERSION EXECUTABLE... a software bill of materials, in the JSON format of CycloneDX 1.6
package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"os/exec"

	"github.com/spf13/cobra"
)

func main() {
	log.SetFlags(0)
	if len(os.Args) < 3 {
		log.Fatal("usage: describe licenses|manual|completion|sbom ARGUMENT...")
	}
	if err := describe(os.Stdout, os.Args[1], os.Args[2:]); err != nil {
		log.Fatalf("describe %s: %v", os.Args[1], err)
	}
}

func describe(w io.Writer, subject string, args []string) error {
	switch subject {
	case "licenses":
		return writeLicenses(w, args)
	case "manual":
		return writeManual(w, args[0])
	case "completion":
		return writeCompletion(w, args[0])
	case "sbom":
		return writeSBOM(w, args[0], args[1:])
	}
	return errors.New("unknown subject")
}

// writeCompletion writes what "muster completion SHELL" prints. The script asks the installed
// program for every word, so it depends only on the program's name.
func writeCompletion(w io.Writer, shell string) error {
	root := &cobra.Command{Use: "muster"}
	switch shell {
	case "bash":
		return root.GenBashCompletionV2(w, true)
	case "zsh":
		return root.GenZshCompletion(w)
	case "fish":
		return root.GenFishCompletion(w, true)
	}
	return fmt.Errorf("unknown shell %q", shell)
}

// runGo returns the standard output of the go command.
func runGo(args ...string) ([]byte, error) {
	var stderr bytes.Buffer
	c := exec.Command("go", args...)
	c.Stderr = &stderr
	out, err := c.Output()
	if err != nil {
		return nil, fmt.Errorf("%s: %w: %s", c, err, &stderr)
	}
	return out, nil
}
