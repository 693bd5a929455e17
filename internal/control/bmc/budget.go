package bmc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"reflect"
	"sync"
)

// Limits on what Redfish services can make this process read and keep. IPMI needs none: its
// messages fit in a packet, and each of its lists has a maximum length.
const (
	// TaskMemory and TaskBytes limit what one connection keeps and reads. A connection serves one
	// task, such as a health check, a power action or a confirmation.
	TaskMemory = 16 << 20
	TaskBytes  = 64 << 20
	// TotalMemory limits what all connections keep. Beyond it, the one that keeps the most is ended.
	TotalMemory = 80 << 20

	maxDepth = 32 // of JSON
	// largeDecode is the memory above which responses are decoded one at a time.
	largeDecode = 1 << 20
	// The most that decoding takes for a JSON object and for each of its properties, which is when it becomes a map.
	objectCost, propertyCost = 384, 96
)

var (
	errOverBudget = errors.New("the BMC sends far more data than any machine needs; reset it, or reinstall its firmware")
	errCrowdedOut = fmt.Errorf("all BMCs together sent over %d MiB at once, and this one the most; try again", TotalMemory>>20)
)

// A memoryPool is the memory that budgets share. Ending the largest keeps hostile BMCs from starving
// the others: a power action needs little, and so always has room.
type memoryPool struct {
	limit      int
	decodeTurn chan struct{}

	mu   sync.Mutex
	used int
	kept map[*budget]int
}

func newMemoryPool(limit int) *memoryPool {
	return &memoryPool{limit: limit, decodeTurn: make(chan struct{}, 1), kept: map[*budget]int{}}
}

var sharedPool = newMemoryPool(TotalMemory)

// A budget is charged with every response of one connection. Once it has ended, the connection sends nothing more.
type budget struct {
	pool   *memoryPool
	ended  context.Context // its cause is the reason
	cancel context.CancelCauseFunc

	read    int // bytes in all responses
	body    int // memory of the latest response
	decoded int // memory of all that was decoded
}

func (p *memoryPool) newBudget() *budget {
	b := &budget{pool: p}
	b.ended, b.cancel = context.WithCancelCause(context.Background())
	return b
}

// err returns the reason why b has ended, or nil.
func (b *budget) err() error { return context.Cause(b.ended) }

// end gives the memory of b back, and returns the first reason for which it ended.
func (b *budget) end(reason error) error {
	b.pool.mu.Lock()
	defer b.pool.mu.Unlock()
	b.pool.remove(b, reason)
	return b.err()
}

func (p *memoryPool) remove(b *budget, reason error) {
	b.cancel(reason)
	p.used -= p.kept[b]
	delete(p.kept, b)
}

// settle checks the limits after b has been charged.
func (b *budget) settle() error {
	kept, p := b.body+b.decoded, b.pool
	if kept > TaskMemory || b.read > TaskBytes {
		return b.end(errOverBudget)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if err := b.err(); err != nil {
		return err
	}
	p.used += kept - p.kept[b]
	p.kept[b] = kept
	for p.used > p.limit {
		largest := b
		for other, size := range p.kept {
			if size > p.kept[largest] {
				largest = other
			}
		}
		p.remove(largest, errCrowdedOut)
	}
	return b.err()
}

// readBody reads a response, and charges it as it arrives, because a BMC may stall before its end.
func (b *budget) readBody(r io.Reader) ([]byte, error) {
	b.body = 0
	return io.ReadAll(chargedReader{r, b})
}

type chargedReader struct {
	io.Reader
	budget *budget
}

func (r chargedReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	r.budget.read += n
	r.budget.body += n
	if ended := r.budget.settle(); ended != nil {
		return n, ended
	}
	return n, err
}

// decode decodes a response if the budget has room for the most that this can take, and charges what it took.
func (b *budget) decode(ctx context.Context, body []byte, into any) error {
	shape := measureJSON(body)
	if shape.depth > maxDepth {
		return errNotRedfish
	}
	itemSize := reflect.TypeFor[resource]().Size()
	if _, isLog := into.(*logPage); isLog {
		itemSize = reflect.TypeFor[logEntry]().Size()
	}
	// A list exists twice while it grows.
	most := len(body) + shape.items*2*int(itemSize) + shape.objects*objectCost + shape.properties*propertyCost
	if b.decoded+most > TaskMemory {
		return b.end(errOverBudget)
	}
	if most > largeDecode {
		select {
		case b.pool.decodeTurn <- struct{}{}:
			defer func() { <-b.pool.decodeTurn }()
		case <-b.ended.Done():
			return b.err()
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if err := decode(body, into); err != nil {
		return err
	}
	b.body = 0
	b.decoded += referencedBytes(reflect.ValueOf(into))
	return b.settle()
}

// A jsonShape counts the parts of a JSON text. items are those of lists, and an empty list counts as one.
type jsonShape struct{ items, objects, properties, depth int }

// measureJSON stops at a depth above maxDepth.
func measureJSON(text []byte) (s jsonShape) {
	var open []byte // brackets and braces
	inString := false
	for i := 0; i < len(text) && s.depth <= maxDepth; i++ {
		switch c := text[i]; {
		case inString && c == '\\':
			i++
		case c == '"':
			inString = !inString
		case inString:
		case c == '[':
			open = append(open, c)
			s.items++
		case c == '{':
			open = append(open, c)
			s.objects++
		case len(open) == 0:
		case c == ']' || c == '}':
			open = open[:len(open)-1]
		case c == ':':
			s.properties++
		case c == ',' && open[len(open)-1] == '[':
			s.items++
		}
		s.depth = max(s.depth, len(open))
	}
	return s
}

// referencedBytes returns about how much memory v refers to, without its own size.
func referencedBytes(v reflect.Value) (n int) {
	switch v.Kind() {
	case reflect.String:
		return v.Len()
	case reflect.Pointer, reflect.Interface:
		if !v.IsNil() {
			return int(v.Elem().Type().Size()) + referencedBytes(v.Elem())
		}
	case reflect.Struct:
		for i := range v.NumField() {
			n += referencedBytes(v.Field(i))
		}
	case reflect.Slice:
		n = v.Cap() * int(v.Type().Elem().Size())
		for i := range v.Len() {
			n += referencedBytes(v.Index(i))
		}
	case reflect.Map:
		if !v.IsNil() {
			n = objectCost
		}
		for key, value := range v.Seq2() {
			n += propertyCost + referencedBytes(key) + referencedBytes(value)
		}
	}
	return n
}
