package bootcmd

import (
	"io"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// PrintBootExplanationForTest writes the output of "muster boot explain" to w.
func PrintBootExplanationForTest(a *cmdutil.App, w io.Writer, x api.BootExplanation) {
	printBootExplanation(a, w, x)
}
