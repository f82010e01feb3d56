/* Embeds the descriptors of all served services as one google.protobuf.FileDescriptorSet,
 * which protoc generates at build time. */
    .section .rodata
    .global descriptor_set_begin
    .hidden descriptor_set_begin
    .global descriptor_set_end
    .hidden descriptor_set_end
descriptor_set_begin:
    .incbin DESCRIPTOR_SET
descriptor_set_end:
    .section .note.GNU-stack, "", %progbits
