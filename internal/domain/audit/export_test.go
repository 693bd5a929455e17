package audit

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/proto/checkpoint"
)

func newSigner(t *testing.T, seed byte) *checkpoint.Signer {
	s, err := checkpoint.NewSigner(bytes.Repeat([]byte{seed}, checkpoint.SeedSize))
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func checkpointOf(e api.AuditEntry) checkpoint.Checkpoint {
	return checkpoint.Checkpoint{Seq: e.Seq, Hash: e.Hash, At: e.At}
}

func checkpointLine(t *testing.T, s *checkpoint.Signer, e api.AuditEntry) string {
	signed, err := s.Sign(checkpointOf(e))
	if err != nil {
		t.Fatal(err)
	}
	line, err := Line(api.AuditCheckpoint{Checkpoint: signed, PublicKey: s.PublicKey()})
	if err != nil {
		t.Fatal(err)
	}
	return string(line)
}

func TestVerifySignedExport(t *testing.T) {
	es, genuine, forger := newChain(6), newSigner(t, 1), newSigner(t, 2)
	fake := slices.Clone(es)
	fake[2].Actor = "operator:mallory"
	for i := 2; i < len(fake); i++ {
		fake[i].PrevHash = fake[i-1].Hash
		fake[i].Hash = Hash(fake[i])
	}
	signed := func(s *checkpoint.Signer, es []api.AuditEntry) string {
		return export(t, es) + checkpointLine(t, s, es[len(es)-1])
	}
	end := checkpointLine(t, genuine, es[5])
	for _, c := range []struct {
		name, file string
		after      int64
		saved      []api.AuditEntry
		reason     string
	}{
		{"whole", signed(genuine, es), 0, es, ""},
		{"concatenated", signed(genuine, es[:2]) + signed(genuine, es[2:]), 0, es, ""},
		{"partial", signed(genuine, es[2:]), 2, es[1:], ""},
		{"nothing new", end, 6, es[5:], ""},

		{"without its start", signed(genuine, es[2:]), 0, nil, "entry 1 is missing"},
		{"only a checkpoint", end, 0, nil, "entry 1 is missing"},
		{"without its end", export(t, es[:4]), 0, nil, "no checkpoint follows entry 4"},
		{"without its last entries", export(t, es[:4]) + end, 0, nil, "entry 5 is missing"},
		{"extended", signed(genuine, es[:4]) + export(t, es[4:]), 0, nil, "no checkpoint follows entry 6"},
		{"extended before its checkpoint", export(t, es) + checkpointLine(t, genuine, es[3]), 0, nil, "entry 5 was added"},
		{"rewritten", export(t, fake) + end, 0, nil, "the log was rewritten"},
		{"rewritten with its checkpoint", export(t, fake) + strings.Replace(end, es[5].Hash, fake[5].Hash, 1), 0, nil, "was altered"},
		{"signed by a forger", signed(forger, fake), 0, nil, "signed by another"},
		{"rewritten by the key's owner", signed(genuine, fake), 0, es[3:4], "entry 4 differs from the checkpoint"},
		{"truncated by the key's owner", signed(genuine, es[:4]), 0, es[4:5], "the log ends at entry 4, but had 5"},
		{"partial, from a rewritten log", signed(genuine, fake[4:]), 4, es[3:4], "entry 4 differs from the checkpoint"},
		{"partial, after the saved checkpoint", signed(genuine, fake[4:]), 4, es[2:3], "starts after entry 4"},
	} {
		k := Known{After: c.after, Signed: true, PublicKey: genuine.PublicKey()}
		for _, e := range c.saved {
			k.Saved = append(k.Saved, checkpointOf(e))
		}
		v, err := VerifyFile(strings.NewReader(c.file), k)
		if err != nil || v.OK != (c.reason == "") || !strings.Contains(v.Reason, c.reason) || v.OK && v.SignedBy != k.PublicKey {
			t.Errorf("%s: %+v, %v; want %q", c.name, v, err, c.reason)
		}
	}

	whole := signed(genuine, es[:2])
	for n := range len(whole) {
		if v, err := VerifyFile(strings.NewReader(whole[:n]), Known{Signed: true}); err != nil || v.OK {
			t.Fatalf("the first %d of %d bytes: %+v, %v", n, len(whole), v, err)
		}
	}
}
