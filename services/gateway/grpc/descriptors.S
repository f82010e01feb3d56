/* The compiled .proto files of all services that are served: one google.protobuf.FileDescriptorSet,
 * made by protoc at build time. */
    .section .rodata
    .global descriptor_set_begin
    .hidden descriptor_set_begin
    .global descriptor_set_end
    .hidden descriptor_set_end
descriptor_set_begin:
    .incbin DESCRIPTOR_SET
descriptor_set_end:
    .section .note.GNU-stack, "", %progbits
