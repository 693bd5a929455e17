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
	// TaskMemory limits the memory that one connection uses, and TaskBytes the bytes that it reads. A
	// connection serves one task, such as a health check, a power action or a confirmation.
	TaskMemory = 16 << 20
	TaskBytes  = 64 << 20
	// TotalMemory limits the memory of all connections together. When they exceed it, the connection
	// that uses the most is ended.
	TotalMemory = 80 << 20

	maxDepth = 32 // the deepest nesting of JSON that is accepted
	// Responses that may need more than largeDecode bytes of memory are decoded one at a time.
	largeDecode = 1 << 20
	// objectCost and propertyCost are the bytes that a JSON object and each of its properties take in
	// the worst case, which is when the object is decoded into a map.
	objectCost, propertyCost = 384, 96
)

var (
	errOverBudget = errors.New("the BMC sends far more data than any machine needs; reset it, or reinstall its firmware")
	errCrowdedOut = fmt.Errorf("all BMCs together sent over %d MiB at once, and this one the most; try again", TotalMemory>>20)
)

// A memoryPool limits the memory that all Redfish connections use together. When the limit is exceeded,
// it cancels the connection that uses the most. So a hostile BMC cannot starve a power action on another
// BMC, which needs little memory.
type memoryPool struct {
	limit      int
	decodeTurn chan struct{} // a semaphore, held while a large response is decoded

	mu   sync.Mutex
	used int             // the sum of the values in the map below
	kept map[*budget]int // the bytes of memory that each budget uses
}

func newMemoryPool(limit int) *memoryPool {
	return &memoryPool{limit: limit, decodeTurn: make(chan struct{}, 1), kept: map[*budget]int{}}
}

var sharedPool = newMemoryPool(TotalMemory)

// A budget counts the bytes and the memory of all responses on one connection. It ends when it exceeds
// a limit, and the connection then sends no more requests.
type budget struct {
	pool   *memoryPool
	ended  context.Context // canceled when the budget ends, with the reason as its cause
	cancel context.CancelCauseFunc

	read    int // bytes in all responses
	body    int // memory of the latest response
	decoded int // memory of all decoded responses
}

func (p *memoryPool) newBudget() *budget {
	b := &budget{pool: p}
	b.ended, b.cancel = context.WithCancelCause(context.Background())
	return b
}

// err returns the reason why b has ended, or nil.
func (b *budget) err() error { return context.Cause(b.ended) }

// end cancels b, so that its connection sends no more requests, and gives its memory back to the pool.
// It returns the given error or, if b had already ended, the error that ended it.
func (b *budget) end(reason error) error {
	b.pool.mu.Lock()
	defer b.pool.mu.Unlock()
	b.pool.remove(b, reason)
	return b.err()
}

// remove ends b and frees its share of the pool. The caller holds p.mu.
func (p *memoryPool) remove(b *budget, reason error) {
	b.cancel(reason)
	p.used -= p.kept[b]
	delete(p.kept, b)
}

// enforceLimits is called after b's counters have grown. It ends b if they exceed TaskMemory or
// TaskBytes. Otherwise it records b's memory in the pool, and ends the largest
// budgets while the pool is over its limit. It returns an error if b has ended.
func (b *budget) enforceLimits() error {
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

// readBody reads the body of a response. It counts the bytes as they arrive, because a BMC may stall
// in the middle of a large body.
func (b *budget) readBody(r io.Reader) ([]byte, error) {
	b.body = 0
	return io.ReadAll(chargedReader{r, b})
}

// A chargedReader adds the bytes that it reads to a budget, and fails once the budget has ended.
type chargedReader struct {
	io.Reader
	budget *budget
}

func (r chargedReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	r.budget.read += n
	r.budget.body += n
	if ended := r.budget.enforceLimits(); ended != nil {
		return n, ended
	}
	return n, err
}

// decode decodes a JSON response, unless the worst-case memory for that exceeds the budget. Afterwards it
// adds the memory that the decoded value really uses to the budget.
func (b *budget) decode(ctx context.Context, body []byte, into any) error {
	shape := measureJSON(body)
	if shape.depth > maxDepth {
		return errNotRedfish
	}
	// Assume that each array element is decoded into a resource or, in a page of a log, into a logEntry.
	itemSize := reflect.TypeFor[resource]().Size()
	if _, isLog := into.(*logPage); isLog {
		itemSize = reflect.TypeFor[logEntry]().Size()
	}
	// Array elements count twice, because a slice and its copy both exist while the slice grows.
	worstCase := len(body) + shape.items*2*int(itemSize) + shape.objects*objectCost + shape.properties*propertyCost
	if b.decoded+worstCase > TaskMemory {
		return b.end(errOverBudget)
	}
	if worstCase > largeDecode {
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
	return b.enforceLimits()
}

// A jsonShape counts the parts of a JSON text. items is the number of array elements, where an empty
// array counts as one element.
type jsonShape struct{ items, objects, properties, depth int }

// measureJSON counts the parts of text without decoding it. It stops once the nesting exceeds maxDepth.
func measureJSON(text []byte) (s jsonShape) {
	var open []byte // the stack of brackets and braces that are not closed yet
	inString := false
	for i := 0; i < len(text) && s.depth <= maxDepth; i++ {
		switch c := text[i]; {
		case inString && c == '\\':
			i++ // skip the escaped character
		case c == '"':
			inString = !inString
		case inString:
		case c == '[':
			open = append(open, c)
			s.items++
		case c == '{':
			open = append(open, c)
			s.objects++
		case len(open) == 0: // outside any array or object; the cases below need a non-empty stack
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
