package amqp

// ConnectionStart opens the handshake, server to client.
type ConnectionStart struct {
	Major, Minor uint8
	Properties   Table
	Mechanisms   string // space-separated
	Locales      string
}

func (*ConnectionStart) methodID() uint32 { return connection | 10 }
func (m *ConnectionStart) codeFields(c *coder) {
	c.octet(&m.Major)
	c.octet(&m.Minor)
	c.table(&m.Properties)
	c.longstr(&m.Mechanisms)
	c.longstr(&m.Locales)
}

// ConnectionStartOK carries the credentials.
type ConnectionStartOK struct {
	Properties Table
	Mechanism  string
	Response   string
	Locale     string
}

func (*ConnectionStartOK) methodID() uint32 { return connection | 11 }
func (m *ConnectionStartOK) codeFields(c *coder) {
	c.table(&m.Properties)
	c.shortstr(&m.Mechanism)
	c.longstr(&m.Response)
	c.shortstr(&m.Locale)
}

// ConnectionTune proposes limits, where 0 means no limit. Heartbeat is in seconds.
type ConnectionTune struct {
	ChannelMax uint16
	FrameMax   uint32
	Heartbeat  uint16
}

func (*ConnectionTune) methodID() uint32 { return connection | 30 }
func (m *ConnectionTune) codeFields(c *coder) {
	c.short(&m.ChannelMax)
	c.long(&m.FrameMax)
	c.short(&m.Heartbeat)
}

// ConnectionTuneOK carries the limits that the client accepts.
type ConnectionTuneOK ConnectionTune

func (*ConnectionTuneOK) methodID() uint32      { return connection | 31 }
func (m *ConnectionTuneOK) codeFields(c *coder) { (*ConnectionTune)(m).codeFields(c) }

// ConnectionOpen names the virtual host; only "/" exists.
type ConnectionOpen struct {
	VirtualHost string
	Reserved1   string
	Reserved2   bool
}

func (*ConnectionOpen) methodID() uint32 { return connection | 40 }
func (m *ConnectionOpen) codeFields(c *coder) {
	c.shortstr(&m.VirtualHost)
	c.shortstr(&m.Reserved1)
	c.bits(&m.Reserved2)
}

// ConnectionOpenOK ends the handshake.
type ConnectionOpenOK struct{ Reserved string }

func (*ConnectionOpenOK) methodID() uint32      { return connection | 41 }
func (m *ConnectionOpenOK) codeFields(c *coder) { c.shortstr(&m.Reserved) }

// ConnectionClose closes the connection with a reason. Class and Method identify the
// method that caused it.
type ConnectionClose struct {
	Code          uint16
	Text          string
	Class, Method uint16
}

func (*ConnectionClose) methodID() uint32 { return connection | 50 }
func (m *ConnectionClose) codeFields(c *coder) {
	c.short(&m.Code)
	c.shortstr(&m.Text)
	c.short(&m.Class)
	c.short(&m.Method)
}

// ConnectionCloseOK confirms ConnectionClose.
type ConnectionCloseOK struct{}

func (*ConnectionCloseOK) methodID() uint32  { return connection | 51 }
func (*ConnectionCloseOK) codeFields(*coder) {}

// ChannelOpen opens a channel.
type ChannelOpen struct{ Reserved string }

func (*ChannelOpen) methodID() uint32      { return channel | 10 }
func (m *ChannelOpen) codeFields(c *coder) { c.shortstr(&m.Reserved) }

// ChannelOpenOK confirms ChannelOpen.
type ChannelOpenOK struct{ Reserved string }

func (*ChannelOpenOK) methodID() uint32      { return channel | 11 }
func (m *ChannelOpenOK) codeFields(c *coder) { c.longstr(&m.Reserved) }

// ChannelFlow stops or resumes deliveries.
type ChannelFlow struct{ Active bool }

func (*ChannelFlow) methodID() uint32      { return channel | 20 }
func (m *ChannelFlow) codeFields(c *coder) { c.bits(&m.Active) }

// ChannelFlowOK confirms ChannelFlow.
type ChannelFlowOK struct{ Active bool }

func (*ChannelFlowOK) methodID() uint32      { return channel | 21 }
func (m *ChannelFlowOK) codeFields(c *coder) { c.bits(&m.Active) }

// ChannelClose closes a channel with a reason.
type ChannelClose ConnectionClose

func (*ChannelClose) methodID() uint32      { return channel | 40 }
func (m *ChannelClose) codeFields(c *coder) { (*ConnectionClose)(m).codeFields(c) }

// ChannelCloseOK confirms ChannelClose.
type ChannelCloseOK struct{}

func (*ChannelCloseOK) methodID() uint32  { return channel | 41 }
func (*ChannelCloseOK) codeFields(*coder) {}

// ExchangeDeclare creates an exchange or checks that it exists.
type ExchangeDeclare struct {
	Reserved                                       uint16
	Exchange, Type                                 string
	Passive, Durable, AutoDelete, Internal, NoWait bool
	Arguments                                      Table
}

func (*ExchangeDeclare) methodID() uint32 { return exchange | 10 }
func (m *ExchangeDeclare) codeFields(c *coder) {
	c.short(&m.Reserved)
	c.shortstr(&m.Exchange)
	c.shortstr(&m.Type)
	c.bits(&m.Passive, &m.Durable, &m.AutoDelete, &m.Internal, &m.NoWait)
	c.table(&m.Arguments)
}

// ExchangeDeclareOK confirms ExchangeDeclare.
type ExchangeDeclareOK struct{}

func (*ExchangeDeclareOK) methodID() uint32  { return exchange | 11 }
func (*ExchangeDeclareOK) codeFields(*coder) {}

// QueueDeclare creates a queue or checks that it exists. If the name is empty, the
// server generates one.
type QueueDeclare struct {
	Reserved                                        uint16
	Queue                                           string
	Passive, Durable, Exclusive, AutoDelete, NoWait bool
	Arguments                                       Table
}

func (*QueueDeclare) methodID() uint32 { return queue | 10 }
func (m *QueueDeclare) codeFields(c *coder) {
	c.short(&m.Reserved)
	c.shortstr(&m.Queue)
	c.bits(&m.Passive, &m.Durable, &m.Exclusive, &m.AutoDelete, &m.NoWait)
	c.table(&m.Arguments)
}

// QueueDeclareOK returns the queue's name and its message and consumer counts.
type QueueDeclareOK struct {
	Queue               string
	Messages, Consumers uint32
}

func (*QueueDeclareOK) methodID() uint32 { return queue | 11 }
func (m *QueueDeclareOK) codeFields(c *coder) {
	c.shortstr(&m.Queue)
	c.long(&m.Messages)
	c.long(&m.Consumers)
}

// QueueBind routes keys that match a pattern to a queue.
type QueueBind struct {
	Reserved             uint16
	Queue, Exchange, Key string
	NoWait               bool
	Arguments            Table
}

func (*QueueBind) methodID() uint32 { return queue | 20 }
func (m *QueueBind) codeFields(c *coder) {
	c.short(&m.Reserved)
	c.shortstr(&m.Queue)
	c.shortstr(&m.Exchange)
	c.shortstr(&m.Key)
	c.bits(&m.NoWait)
	c.table(&m.Arguments)
}

// QueueBindOK confirms QueueBind.
type QueueBindOK struct{}

func (*QueueBindOK) methodID() uint32  { return queue | 21 }
func (*QueueBindOK) codeFields(*coder) {}

// QueuePurge empties a queue.
type QueuePurge struct {
	Reserved uint16
	Queue    string
	NoWait   bool
}

func (*QueuePurge) methodID() uint32 { return queue | 30 }
func (m *QueuePurge) codeFields(c *coder) {
	c.short(&m.Reserved)
	c.shortstr(&m.Queue)
	c.bits(&m.NoWait)
}

// QueuePurgeOK returns the number of purged messages.
type QueuePurgeOK struct{ Messages uint32 }

func (*QueuePurgeOK) methodID() uint32      { return queue | 31 }
func (m *QueuePurgeOK) codeFields(c *coder) { c.long(&m.Messages) }

// QueueDelete removes a queue.
type QueueDelete struct {
	Reserved                  uint16
	Queue                     string
	IfUnused, IfEmpty, NoWait bool
}

func (*QueueDelete) methodID() uint32 { return queue | 40 }
func (m *QueueDelete) codeFields(c *coder) {
	c.short(&m.Reserved)
	c.shortstr(&m.Queue)
	c.bits(&m.IfUnused, &m.IfEmpty, &m.NoWait)
}

// QueueDeleteOK returns the number of deleted messages.
type QueueDeleteOK struct{ Messages uint32 }

func (*QueueDeleteOK) methodID() uint32      { return queue | 41 }
func (m *QueueDeleteOK) codeFields(c *coder) { c.long(&m.Messages) }

// QueueUnbind removes a binding.
type QueueUnbind struct {
	Reserved             uint16
	Queue, Exchange, Key string
	Arguments            Table
}

func (*QueueUnbind) methodID() uint32 { return queue | 50 }
func (m *QueueUnbind) codeFields(c *coder) {
	c.short(&m.Reserved)
	c.shortstr(&m.Queue)
	c.shortstr(&m.Exchange)
	c.shortstr(&m.Key)
	c.table(&m.Arguments)
}

// QueueUnbindOK confirms QueueUnbind.
type QueueUnbindOK struct{}

func (*QueueUnbindOK) methodID() uint32  { return queue | 51 }
func (*QueueUnbindOK) codeFields(*coder) {}

// BasicQos limits the number of unacknowledged deliveries.
type BasicQos struct {
	PrefetchSize  uint32
	PrefetchCount uint16
	Global        bool
}

func (*BasicQos) methodID() uint32 { return basic | 10 }
func (m *BasicQos) codeFields(c *coder) {
	c.long(&m.PrefetchSize)
	c.short(&m.PrefetchCount)
	c.bits(&m.Global)
}

// BasicQosOK confirms BasicQos.
type BasicQosOK struct{}

func (*BasicQosOK) methodID() uint32  { return basic | 11 }
func (*BasicQosOK) codeFields(*coder) {}

// BasicConsume asks for deliveries from a queue.
type BasicConsume struct {
	Reserved                          uint16
	Queue, Tag                        string
	NoLocal, NoAck, Exclusive, NoWait bool
	Arguments                         Table
}

func (*BasicConsume) methodID() uint32 { return basic | 20 }
func (m *BasicConsume) codeFields(c *coder) {
	c.short(&m.Reserved)
	c.shortstr(&m.Queue)
	c.shortstr(&m.Tag)
	c.bits(&m.NoLocal, &m.NoAck, &m.Exclusive, &m.NoWait)
	c.table(&m.Arguments)
}

// BasicConsumeOK returns the consumer's tag.
type BasicConsumeOK struct{ Tag string }

func (*BasicConsumeOK) methodID() uint32      { return basic | 21 }
func (m *BasicConsumeOK) codeFields(c *coder) { c.shortstr(&m.Tag) }

// BasicCancel ends a consumer.
type BasicCancel struct {
	Tag    string
	NoWait bool
}

func (*BasicCancel) methodID() uint32 { return basic | 30 }
func (m *BasicCancel) codeFields(c *coder) {
	c.shortstr(&m.Tag)
	c.bits(&m.NoWait)
}

// BasicCancelOK confirms BasicCancel.
type BasicCancelOK struct{ Tag string }

func (*BasicCancelOK) methodID() uint32      { return basic | 31 }
func (m *BasicCancelOK) codeFields(c *coder) { c.shortstr(&m.Tag) }

// BasicPublish starts a message; a header and body frames follow.
type BasicPublish struct {
	Reserved             uint16
	Exchange, Key        string
	Mandatory, Immediate bool
}

func (*BasicPublish) methodID() uint32 { return basic | 40 }
func (m *BasicPublish) codeFields(c *coder) {
	c.short(&m.Reserved)
	c.shortstr(&m.Exchange)
	c.shortstr(&m.Key)
	c.bits(&m.Mandatory, &m.Immediate)
}

// BasicDeliver starts a message to a consumer.
type BasicDeliver struct {
	Tag           string
	DeliveryTag   uint64
	Redelivered   bool
	Exchange, Key string
}

func (*BasicDeliver) methodID() uint32 { return basic | 60 }
func (m *BasicDeliver) codeFields(c *coder) {
	c.shortstr(&m.Tag)
	c.longlong(&m.DeliveryTag)
	c.bits(&m.Redelivered)
	c.shortstr(&m.Exchange)
	c.shortstr(&m.Key)
}

// BasicAck acknowledges one delivery or, if Multiple is set, all deliveries up to and including it.
type BasicAck struct {
	DeliveryTag uint64
	Multiple    bool
}

func (*BasicAck) methodID() uint32 { return basic | 80 }
func (m *BasicAck) codeFields(c *coder) {
	c.longlong(&m.DeliveryTag)
	c.bits(&m.Multiple)
}

// BasicReject rejects one delivery.
type BasicReject struct {
	DeliveryTag uint64
	Requeue     bool
}

func (*BasicReject) methodID() uint32 { return basic | 90 }
func (m *BasicReject) codeFields(c *coder) {
	c.longlong(&m.DeliveryTag)
	c.bits(&m.Requeue)
}

// BasicNack rejects one delivery or, if Multiple is set, all deliveries up to and including it. It is a
// RabbitMQ extension.
type BasicNack struct {
	DeliveryTag       uint64
	Multiple, Requeue bool
}

func (*BasicNack) methodID() uint32 { return basic | 120 }
func (m *BasicNack) codeFields(c *coder) {
	c.longlong(&m.DeliveryTag)
	c.bits(&m.Multiple, &m.Requeue)
}
