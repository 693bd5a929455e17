package netboot

import (
	"bytes"
	"strings"
	"testing"

	"muster.internal/api"
)

func TestEncodeTraceKeepsNewestStepsWithinLimit(t *testing.T) {
	ordinary := api.BootTrace{Steps: make([]api.BootStep, api.TraceSteps)}
	padded := api.BootTrace{Steps: make([]api.BootStep, api.TraceSteps)}
	for i := range api.TraceSteps {
		ordinary.Steps[i].Packet, ordinary.Steps[i].Reply = make([]byte, api.TracePacket), make([]byte, api.TracePacket)
		padded.Steps[i].Message = strings.Repeat("<", 2000) // six bytes each in JSON
	}
	ordinary.Steps[0].Reason, padded.Steps[api.TraceSteps-1].Reason = "expected", "expected"
	for _, v := range []api.BootTrace{ordinary, padded} {
		document, err := encodeTrace(v)
		if err != nil || len(document) > maxTraceBytes || !bytes.Contains(document, []byte("expected")) {
			t.Errorf("%d bytes, error %v, or a step is missing", len(document), err)
		}
	}
}
