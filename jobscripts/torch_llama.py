"""A Hugging Face Llama as an nn.Sequential, which --pp can cut. Its parts pass on (hidden states, padding mask).

hpcdist run -n 2 -- hpcdist train --model jobscripts/torch_llama.py:model --data jobscripts/torch_llama.py:data \
    --collate pad --loss next_token --optimizer adamw --pp 2
"""

import torch
from torch import nn
from transformers import LlamaConfig, LlamaForCausalLM


class Embed(nn.ModuleDict):
    """Looks up the tokens of a padded batch."""

    def forward(self, batch):
        """Return the first hidden states, and the mask."""
        return self.table(batch["input_ids"]), batch["attention_mask"].bool()


class Block(nn.ModuleDict):
    """A decoder layer. It computes its own attention mask and positions, which is cheaper than sending them."""

    def forward(self, pair):
        """Return the next hidden states, and the mask."""
        hidden, mask = pair
        positions = torch.arange(hidden.shape[1], device=hidden.device)[None]
        # Padding on the left must see itself: a position that sees nothing would attend to all, even later ones.
        is_visible = ((positions < positions.T) & mask[:, None, None, :]) | (positions == positions.T)
        bias = hidden.new_zeros(is_visible.shape).masked_fill_(~is_visible, torch.finfo(hidden.dtype).min)
        return self.layer(hidden, attention_mask=bias, position_embeddings=self.rotary(hidden, positions)), mask


class Head(nn.ModuleDict):
    """Scores the next token."""

    def forward(self, pair):
        """Return the logits."""
        return self.output(self.norm(pair[0]))


def as_sequential(llama):
    """Return a module with the parameters of a LlamaForCausalLM. A tied embedding stays tied.

    To use an export in Transformers, load it into `as_sequential(llama)`, and call `llama.save_pretrained`.
    """
    config = llama.config
    has_window = getattr(config, "sliding_window", None)
    if config.model_type not in ("llama", "mistral", "qwen2", "qwen3") or has_window:
        raise ValueError(
            f"this recipe would change a {config.model_type} model{' with a sliding window' if has_window else ''}: it "
            "knows only Llama's causal attention, without scaling around the layers; adapt Embed, Block and Head"
        )
    if config._attn_implementation not in ("eager", "sdpa"):
        raise ValueError('Block passes an additive mask; load the model with attn_implementation="sdpa"')
    body = llama.model
    blocks = [Block({"layer": layer, "rotary": body.rotary_emb}) for layer in body.layers]
    head = Head({"norm": body.norm, "output": llama.lm_head})
    return nn.Sequential(Embed({"table": body.embed_tokens}), *blocks, head).train()


def llama():
    """Return a small Llama. `LlamaForCausalLM.from_pretrained` gives a trained one."""
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 4, "num_attention_heads": 4}
    return LlamaForCausalLM(LlamaConfig(vocab_size=256, tie_word_embeddings=True, **sizes))


def model():
    """Return the model to train."""
    return as_sequential(llama())


def data():
    """Return lines such as "12*34=408" as bytes, for training and for testing."""
    lines = [f"{a}*{b}={a * b}".encode() for a in range(40) for b in range(40)]
    samples = [{"input_ids": [*line], "attention_mask": [1] * len(line)} for line in lines]
    return [sample for number, sample in enumerate(samples) if number % 11], samples[::11]
